package tcp

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/semaphore"
)

// At the limit of the connection or of the server a write waits, and nothing is lost or reordered.
func TestFullOutboxWaitsForClient(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ own, shared int }{{4, 100}, {100, 3}} {
		synctest.Test(t, func(t *testing.T) {
			client, server := net.Pipe()
			budget := semaphore.NewWeighted(int64(c.shared) * chunkBytes)
			o := newOutbox(server, budget, func() { t.Error("timed out") })
			o.maxChunks = c.own
			want := make([]byte, 10*chunkBytes)
			_, _ = rand.NewChaCha8([32]byte{}).Read(want)
			written := make(chan int, 10)
			go func() {
				for i := range 10 {
					n, _ := o.Write(want[i*chunkBytes:][:chunkBytes])
					written <- n
				}
			}()
			time.Sleep(ReplyTimeout / 2)
			if len(written) != 4 {
				t.Errorf("%+v: %d chunks are queued, want 4", c, len(written))
			}
			got := make([]byte, len(want))
			for i := range 10 { // a slow client, which takes longer than ReplyTimeout in all
				if _, err := io.ReadFull(client, got[i*chunkBytes:][:chunkBytes]); err != nil {
					t.Fatal(err)
				}
				time.Sleep(ReplyTimeout / 2)
			}
			if !bytes.Equal(got, want) || !budget.TryAcquire(int64(c.shared)*chunkBytes) {
				t.Errorf("%+v: the bytes differ, or memory is still charged", c)
			}
		})
	}
}

// A client is disconnected only when it has neither read nor caused a new reply for ReplyTimeout.
func TestOutboxDisconnectsClientThatNeverReads(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		_, server := net.Pipe()
		budget, timeouts := semaphore.NewWeighted(5*chunkBytes), 0
		o := newOutbox(server, budget, func() { timeouts++ })
		for range 4 {
			if _, err := o.Write(make([]byte, chunkBytes)); err != nil {
				t.Fatal(err)
			}
			time.Sleep(ReplyTimeout / 2)
		}
		began := time.Now()
		_, err := o.Write(make([]byte, 10*chunkBytes))
		o.wait()
		if !errors.Is(err, os.ErrDeadlineExceeded) || time.Since(began) != ReplyTimeout || timeouts != 1 {
			t.Errorf("%v after %v, %d timeouts", err, time.Since(began), timeouts)
		}
		if !budget.TryAcquire(5 * chunkBytes) {
			t.Error("memory is still charged")
		}
	})
}

func TestOutboxResumesWhenTheSharedBudgetIsReleased(t *testing.T) {
	t.Parallel()
	for _, isMinimal := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			client, server := net.Pipe()
			defer client.Close()
			budget := semaphore.NewWeighted(10 * chunkBytes)
			o := newOutbox(server, budget, func() { t.Error("timed out") })
			o.isMinimal = isMinimal
			budget.TryAcquire(10 * chunkBytes) // as other connections would
			done := make(chan error, 1)
			go func() {
				_, err := o.Write(make([]byte, 5*chunkBytes))
				done <- err
			}()
			time.Sleep(time.Second)
			budget.Release(10 * chunkBytes)
			time.Sleep(time.Second)
			if isQueued := len(done) == 1; isQueued == isMinimal {
				t.Errorf("unauthenticated: %v; the replies are queued: %v", isMinimal, isQueued)
			}
		})
	}
}
