package netquic

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// slowStream completes each Write only when the test allows it.
type slowStream struct {
	takes chan struct{}

	mu  sync.Mutex
	got []byte
}

func (s *slowStream) Write(b []byte) (int, error) {
	<-s.takes
	s.mu.Lock()
	defer s.mu.Unlock()
	s.got = append(s.got, b...)
	return len(b), nil
}

func (s *slowStream) Close() error { return nil }

// TestLargeResponsesAreQueuedInOrder makes a hundred responses wait for a stream, each as large as
// the quota, while more keep arriving. None may be overtaken.
func TestLargeResponsesAreQueuedInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &slowStream{takes: make(chan struct{})}
		w := newGroupWriter(s, nil)
		go w.run()
		const responses, ahead = 200, 100
		for i := range responses {
			go w.send(bytes.Repeat([]byte{byte(i)}, largeQuotaBytes))
			synctest.Wait()
			if i >= ahead {
				s.takes <- struct{}{}
			}
		}
		for range responses - ahead {
			synctest.Wait()
			s.takes <- struct{}{}
		}
		synctest.Wait()
		for i := range responses {
			if got := s.got[i*largeQuotaBytes]; got != byte(i) {
				t.Fatalf("answer %d was written in place of %d", got, i)
			}
		}
		w.close()
	})
}

// TestSmallResponsesDoNotWaitForLarge queues a small response and the reader's inline responses
// while large responses wait for quota.
func TestSmallResponsesDoNotWaitForLarge(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &slowStream{takes: make(chan struct{})}
		w := newGroupWriter(s, nil)
		go w.run()
		for range 10 {
			go w.send(make([]byte, largeQuotaBytes/2+1)) // no two of these fit into the quota
			synctest.Wait()
		}
		var queued atomic.Int32
		go func() {
			w.send(make([]byte, smallBytes))
			w.sendSwap(make([]byte, 2*smallBytes), 2)
			queued.Store(1)
		}()
		synctest.Wait()
		if queued.Load() == 0 {
			t.Error("small answers wait for large ones")
		}
		go func() { // their own room is bounded too: a client that reads nothing gets no further
			for range 2 * smallQuotaBytes / (64 << 10) {
				w.sendSwap(make([]byte, 64<<10), 1)
				queued.Add(1)
			}
		}()
		synctest.Wait()
		if n := int(queued.Load()); n > smallQuotaBytes/(64<<10) {
			t.Errorf("%d batches are queued", n)
		}
		w.abort() // synctest reports any goroutine that stays blocked
		close(s.takes)
	})
}

// TestQuotaWaitIsCancelable checks that a wait for quota ends at the deadline or when the context
// is done, without taking quota from later waiters.
func TestQuotaWaitIsCancelable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &slowStream{takes: make(chan struct{})}
		sess := &session{client: &Client{}}
		l := &clientStream{session: sess, out: newGroupWriter(s, &sess.inFlight)}
		l.slots.Store(new([]*callSlot))
		go l.out.run()
		ctx, cancel := context.WithCancel(t.Context())
		begin := func(ctx context.Context, after time.Duration, want error) {
			req := make([]byte, largeQuotaBytes)
			if _, err := l.enqueue(ctx, time.Now().Add(after), 0, req, nil, untilDeadline); !errors.Is(err, want) {
				t.Errorf("%v, want %v", err, want)
			}
		}
		for range 2 { // one is being written, one queued
			go begin(ctx, time.Hour, nil)
			synctest.Wait()
		}
		go begin(ctx, time.Second, ErrTimeout)
		synctest.Wait()
		go begin(ctx, time.Hour, context.Canceled)
		synctest.Wait()
		time.Sleep(2 * time.Second)
		cancel()
		synctest.Wait()
		go begin(t.Context(), time.Hour, nil)
		synctest.Wait()
		for range 3 {
			s.takes <- struct{}{}
			synctest.Wait()
		}
		if n := len(s.got); n < 3*largeQuotaBytes {
			t.Errorf("%d bytes were written", n)
		}
		for range 2 { // and two behind them that find no space before the stream ends
			go begin(t.Context(), time.Hour, nil)
			synctest.Wait()
		}
		go begin(t.Context(), time.Hour, errDraining)
		go begin(t.Context(), time.Hour, errDraining)
		synctest.Wait()
		l.out.abort()
		synctest.Wait()
		close(s.takes)
	})
}

// jobOf returns a job for the given kind of request.
func jobOf(kind byte) *job {
	return &job{kind: kind}
}

// pass runs j with a response of n bytes through the gate.
func (g *responseGate) pass(j *job, n int64) {
	g.enter(j)
	j.handled = true
	g.recordResponse(j, n)
	g.leave(n)
}

func TestResponseGate(t *testing.T) {
	var g responseGate
	g.init(100)
	j := jobOf(0)
	for range 50 {
		g.pass(j, 60)
	}
	if held, mean := g.held.Load(), g.means[0].Load(); held != 0 || mean < 50 {
		t.Fatalf("held %d, mean %d", held, mean)
	}
	if n := testing.AllocsPerRun(100, func() { g.pass(j, 60) }); n != 0 {
		t.Errorf("%v allocations", n)
	}
}

// TestResponseGateAdmitsInOrder checks that large responses are admitted in FIFO order, that small
// ones do not wait for them, and that all waits end with the connection.
func TestResponseGateAdmitsInOrder(t *testing.T) {
	const pageBytes, pages = 1 << 20, 50
	synctest.Test(t, func(t *testing.T) {
		var g responseGate
		g.init(2*pageBytes + 100)
		const page, pair = 1, 2
		for range 100 {
			g.pass(jobOf(page), pageBytes)
			g.pass(jobOf(pair), 10)
		}
		entered := make(chan int, pages)
		var jobs []*job
		for i := range pages {
			j := jobOf(page)
			jobs = append(jobs, j)
			go func() {
				g.enter(j)
				entered <- i
			}()
			synctest.Wait()
		}
		for i := range pages / 2 {
			if got := <-entered; got != i {
				t.Fatalf("page %d came in the place of %d", got, i)
			}
			g.pass(jobOf(pair), 10) // though pages wait
			g.recordResponse(jobs[i], pageBytes)
			g.leave(pageBytes)
			synctest.Wait()
		}
		if n := len(entered); n != 2 {
			t.Errorf("%d pages at once, want 2", n)
		}
		g.end()
		for i := pages / 2; i < pages; i++ {
			<-entered
			g.recordResponse(jobs[i], 0)
		}
		if n := g.held.Load(); n != 0 {
			t.Errorf("held %d at the end", n)
		}
	})
}

// TestSmallResponsesGoBeforePages checks that a waiting small response is admitted before large
// ones that have waited longer.
func TestSmallResponsesGoBeforePages(t *testing.T) {
	const pageBytes = 1 << 20
	synctest.Test(t, func(t *testing.T) {
		var g responseGate
		g.init(2 * pageBytes)
		const page, pair = 1, 2
		for range 100 {
			g.pass(jobOf(page), pageBytes)
			g.pass(jobOf(pair), 10)
		}
		entered := make(chan byte, 100)
		enter := func(kind byte) *job {
			j := jobOf(kind)
			go func() {
				g.enter(j)
				entered <- kind
			}()
			synctest.Wait()
			return j
		}
		first := enter(page)
		for range 5 {
			enter(page)
		}
		g.recordResponse(first, pageBytes+1000) // more than the reservation
		enter(pair)
		enter(pair)
		if n := len(entered); n != 2 {
			t.Errorf("%d calls let in, want 2", n)
		}
		g.leave(pageBytes + 1000)
		var got []byte
		for range 4 {
			got = append(got, <-entered)
		}
		if want := []byte{page, page, pair, pair}; !bytes.Equal(got, want) {
			t.Errorf("let in: %v, want %v", got, want)
		}
		g.end()
	})
}

// TestExpiredCallsDoNotLowerSizeEstimate checks that a run of expired calls does not make pages of
// 1 MiB count as small.
func TestExpiredCallsDoNotLowerSizeEstimate(t *testing.T) {
	var g responseGate
	g.init(64 << 20)
	before := g.means[1].Load()
	for range 40 {
		j := jobOf(1)
		g.enter(j)
		g.recordResponse(j, 10) // a status
		g.leave(10)
	}
	if got, held := g.means[1].Load(), g.held.Load(); got != before || held != 0 {
		t.Errorf("the mean was %d and is %d, %d bytes are held", before, got, held)
	}
}
