package chartcheck

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"kvd/replication/client"
)

// load writes each key once at QUORUM, and reads back acknowledged keys at random. One client
// serves for the whole check, so it also has to follow all changes of addresses. A request may
// fail, but a read that succeeds must return the value.
type load struct {
	t            *testing.T
	client       *client.ClusterClient
	next, failed atomic.Int64
	reads        atomic.Int64
	stop         func()

	mu    sync.Mutex
	acked [][]byte
}

func valueOf(key []byte) []byte { return bytes.Repeat(key, 50) }

func startLoad(t *testing.T, c *client.ClusterClient) *load {
	l := &load{t: t, client: c}
	l.parallel(2000, func(int) error { return l.write(t.Context()) }) // so that catching up takes time
	ctx, cancel := context.WithCancel(t.Context())
	var tasks sync.WaitGroup
	l.stop = func() { cancel(); tasks.Wait() }
	t.Cleanup(l.stop)
	for _, request := range []func(context.Context) error{l.write, l.readAny} {
		tasks.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(40 * time.Millisecond) {
				try, cancel := context.WithTimeout(ctx, 2*time.Second)
				if request(try) != nil {
					l.failed.Add(1)
				}
				cancel()
			}
		})
	}
	return l
}

func (l *load) parallel(n int, do func(i int) error) {
	var g errgroup.Group
	g.SetLimit(16)
	for i := range n {
		g.Go(func() error { return do(i) })
	}
	must(l.t, g.Wait())
}

func (l *load) write(ctx context.Context) error {
	n := l.next.Add(1)
	key := fmt.Appendf(nil, "%s/%d", []string{"app", "atomic"}[n%2], n)
	_, err := l.client.Put(ctx, key, valueOf(key), client.WriteOptions{Strict: true})
	if err == nil {
		l.mu.Lock()
		l.acked = append(l.acked, key)
		l.mu.Unlock()
	}
	return err
}

func (l *load) keys() [][]byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.acked
}

func (l *load) readAny(ctx context.Context) error {
	keys := l.keys()
	return l.read(ctx, keys[rand.IntN(len(keys))])
}

func (l *load) read(ctx context.Context, key []byte) error {
	v, err := l.client.Get(ctx, key, client.ReadOptions{Strict: true})
	if err != nil {
		return err
	}
	l.reads.Add(1)
	if len(v.All) == 0 || !bytes.Equal(v.All[0], valueOf(key)) {
		l.t.Errorf("the acknowledged write of %s is lost: %d values", key, len(v.All))
	}
	return nil
}

// verify stops the load and reads every acknowledged key.
func (l *load) verify() {
	l.stop()
	keys := l.keys()
	l.t.Logf("%d writes acknowledged, %d reads verified, %d requests failed", len(keys), l.reads.Load(),
		l.failed.Load())
	l.parallel(len(keys), func(i int) error { return l.read(l.t.Context(), keys[i]) })
}
