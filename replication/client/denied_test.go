package client

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/access"
	"kvd/replication/wire"
)

// refusingCluster returns a client of two nodes that refuse all data requests with err, and the
// number of these requests.
func refusingCluster(t *testing.T, err error) (*ClusterClient, *atomic.Int32) {
	ring, refused := scriptedRing(1, "a", "b"), new(atomic.Int32)
	response := func(op wire.Op) []byte {
		if op.Kind == wire.KindRing {
			return ring
		}
		refused.Add(1)
		return wire.AppendOpError(nil, err)
	}
	return scriptedClient(t, map[string]*scriptedNode{"a": {respond: response}, "b": {respond: response}}, "a"), refused
}

func TestRefusedRequestIsNotRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, want := range []error{ErrUnauthenticated, ErrDenied} {
			c, refused := refusingCluster(t, want)
			_, readErr := c.Get(t.Context(), []byte("k"), ReadOptions{})
			_, writeErr := c.Put(t.Context(), []byte("k"), nil, WriteOptions{})
			if !errors.Is(readErr, want) || !errors.Is(writeErr, want) || errors.Is(writeErr, ErrInDoubt) ||
				refused.Load() != 2 {
				t.Errorf("%v and %v after %d requests", readErr, writeErr, refused.Load())
			}
		}
		c, refused := refusingCluster(t, access.ErrStale)
		if _, err := c.Put(t.Context(), []byte("k"), nil, WriteOptions{}); refused.Load() < 2 {
			t.Errorf("no other node was tried after: %v", err)
		}
	})
}

func TestDeniedProbeClearsFailedMark(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := refusingCluster(t, ErrDenied)
		c.markFailed("a", nil)
		time.Sleep(lastProbePause)
		if c.table().failed["a"] {
			t.Error("the node is still marked as failed")
		}
	})
}

type badLogin struct{ calls atomic.Int32 }

func (*badLogin) Error() string         { return "login failed" }
func (*badLogin) Unauthenticated() bool { return true }
func (*badLogin) Close() error          { return nil }

func (b *badLogin) Call(_ context.Context, _, dst []byte) ([]byte, error) {
	b.calls.Add(1)
	return dst, b
}

func TestFailedLoginIsNotRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node, never := &badLogin{}, errors.New("never")
		c := NewClusterClient([]string{"down", "up"}, func(addr string) (Caller, error) {
			if addr == "down" {
				return nil, errors.New("no route")
			}
			return node, nil
		}, never)
		defer c.Close()
		_, clusterErr := c.Put(t.Context(), []byte("k"), nil, WriteOptions{})
		nodeErr := NewClient(node, never).Put(t.Context(), []byte("k"), nil, Sync)
		for _, err := range []error{clusterErr, nodeErr} {
			if !errors.Is(err, ErrUnauthenticated) || errors.Is(err, ErrInDoubt) || node.calls.Load() != 2 {
				t.Errorf("%v after %d calls", err, node.calls.Load())
			}
		}
	})
}
