package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

const (
	distantOneWay = 40 * time.Millisecond
	// silenceNoticed is the longest that the transport takes to end a call to a hung node; see
	// netquic.TestIdleCallLeavesADistantServerInTime.
	silenceNoticed = 1400*time.Millisecond + distantOneWay
)

// hangingCaller is a connection with the failure detector of a netquic.Client, to a node that can hang.
type hangingCaller struct {
	LocalCaller
	node    int
	hangs   chan struct{}
	serving *atomic.Int64 // the node that has received the watcher's latest request
}

func (d hangingCaller) IsSuspect() bool { return false }

func (d hangingCaller) Call(ctx context.Context, req, _ []byte) ([]byte, error) {
	time.Sleep(distantOneWay)
	if kind := wire.Kind(req[0]); kind == wire.KindAwait || kind == wire.KindJournal {
		d.serving.Store(int64(d.node))
	}
	var response []byte
	var err error
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done, request := make(chan struct{}), bytes.Clone(req)
	select {
	case <-d.hangs:
	default:
		go func() {
			defer close(done)
			response, err = d.LocalCaller.Call(ctx, request, nil)
		}()
	}

	select {
	case <-done:
		time.Sleep(distantOneWay)
		return response, err
	case <-d.hangs:
		time.Sleep(silenceNoticed)
		return nil, errors.New("the node is silent")
	}
}

func (d hangingCaller) CallOnce(ctx context.Context, _ time.Time, req, dst []byte, _ bool) ([]byte, error) {
	return d.Call(ctx, req, dst)
}

// newDistantCluster returns three nodes with a round trip of 80 ms between them.
func newDistantCluster(t *testing.T) *localCluster {
	inMemory := func(int) lsm.Options { return lsm.Options{FS: vfs.NewMem(), MemtableBytes: 4 << 20} }
	return newLocalClusterWith(t, 3, inMemory, func(o *Options) {
		send, queue := o.Send, make(chan func(), 1<<16)
		o.Send = func(to ring.NodeID, class uint8, msg []byte) bool {
			due, msg := time.Now().Add(distantOneWay), bytes.Clone(msg)
			queue <- func() {
				select {
				case <-time.After(time.Until(due)):
					send(to, class, msg)
				case <-t.Context().Done():
				}
			}
			return true
		}
		go func() {
			for {
				select {
				case deliver := <-queue:
					deliver()
				case <-t.Context().Done():
					return
				}
			}
		}()
	})
}

func TestDistantWatcherLeavesOnlyAHungNode(t *testing.T) {
	testform.Slow(t)
	for _, hangsItself := range []bool{true, false} {
		t.Run(fmt.Sprint("its own node hangs: ", hangsItself), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testDistantWatcher(t, hangsItself) })
		})
	}
}

func testDistantWatcher(t *testing.T, hangsItself bool) {
	l := newDistantCluster(t)
	l.awaitBootstrap()
	writer := l.client()
	testnode.SetFeed(t, writer, "app", "1m")
	time.Sleep(time.Second)

	var serving atomic.Int64
	callers := map[string]hangingCaller{}
	for i, m := range l.place.Members {
		callers[m.Addr] = hangingCaller{LocalCaller{l.nodes[i]}, i, make(chan struct{}), &serving}
	}
	c := client.NewClusterClient([]string{l.place.Members[0].Addr},
		func(addr string) (client.Caller, error) { return callers[addr], nil }, errors.New("never"))
	ctx, stop := context.WithCancel(t.Context())
	var seen atomic.Int64
	go func() {
		_ = c.Watch(ctx, []byte("app/"), nil, func(batch client.Changes) error {
			seen.Add(int64(len(batch.Keys)))
			return nil
		})
	}()
	defer func() {
		stop()
		_ = c.Close()
		time.Sleep(2 * silenceNoticed)
	}()

	written := int64(0)
	wantStays := func(node int64) {
		t.Helper()
		for range 4 {
			written++
			if _, err := writer.Put(ctx, fmt.Append(nil, "app/", written), nil, client.WriteOptions{}); err != nil {
				t.Fatal(err)
			}
			for range 300 {
				if time.Sleep(10 * time.Millisecond); serving.Load() != node {
					t.Fatalf("after %d writes, the watcher has left the healthy node %d", written, node)
				}
			}
			if seen.Load() != written {
				t.Fatalf("the watcher has seen %d of %d writes", seen.Load(), written)
			}
		}
	}
	time.Sleep(3 * time.Second)
	first := serving.Load()
	wantStays(first)

	hung := (first + 1) % 3
	if hangsItself {
		hung = first
	}
	l.down[hung].Store(true)
	close(callers[l.place.Members[hung].Addr].hangs)
	time.Sleep(2 * time.Second)
	if now := serving.Load(); now == hung || (!hangsItself && now != first) {
		t.Fatalf("two seconds after node %d has hung, the watcher has moved from node %d to %d", hung, first, now)
	}
	wantStays(serving.Load())
}
