package memcached

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

var overloaded = "SERVER_ERROR " + frontend.ErrorText(client.ErrOverloaded)

// unreadableStore refuses reads once it has served a number of them, and records the last TTL.
type unreadableStore struct {
	frontend.Store
	reads, writes, ttl atomic.Int64
}

func (s *unreadableStore) Get(ctx context.Context, key []byte, o client.ReadOptions) (client.Values, error) {
	if s.reads.Add(-1) < 0 {
		return client.Values{}, client.ErrOverloaded
	}
	return s.Store.Get(ctx, key, o)
}

func (s *unreadableStore) Put(ctx context.Context, key, value []byte, o client.WriteOptions) (client.Written, error) {
	s.writes.Add(1)
	s.ttl.Store(int64(o.TTL))
	return s.Store.Put(ctx, key, value, o)
}

func (s *unreadableStore) PutIf(ctx context.Context, key, value []byte, when client.Condition,
	o client.WriteOptions) (client.Written, error) {
	s.writes.Add(1)
	return s.Store.PutIf(ctx, key, value, when, o)
}

func TestErrorAfterFailedReadIsTrue(t *testing.T) {
	t.Parallel()
	store := &unreadableStore{Store: frontend.Standalone(storetest.Node(t))}
	d := New(Options{Store: store, Logger: slog.New(slog.DiscardHandler)})
	if err := d.Listen("127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	d.Start()
	t.Cleanup(func() { _ = d.Close() })
	c := storetest.Dial(t, d.Addr())
	for _, test := range []struct {
		command       string
		reads, writes int64
		want          string
	}{
		{"set k 0 1000 1\r\nx", 0, 1, "STORED"},
		{"add k 0 0 1\r\ny", 0, 0, overloaded},
		{"gat 2000 k", 0, 0, overloaded},
		{"gats -1 k", 0, 0, overloaded},
		{"mg k T2000 v", 0, 0, overloaded},
		{"ma k N0", 0, 0, overloaded},
	} {
		store.reads.Store(test.reads)
		c.Send(test.command + "\r\n")
		got, err := c.In.ReadString('\n')
		if writes := store.writes.Swap(0); !strings.HasPrefix(got, test.want) || writes != test.writes {
			t.Errorf("%q: got %q, %v after %d writes", test.command, got, err, writes)
		}
	}
	if got := time.Duration(store.ttl.Load()); got != 1000*time.Second {
		t.Errorf("the exptime reached the store as a TTL of %v", got)
	}
}

// slowlyFailingStore takes a second to refuse its first write.
type slowlyFailingStore struct {
	frontend.Store
	hasFailed atomic.Bool
}

func (s *slowlyFailingStore) Put(ctx context.Context, key, value []byte,
	o client.WriteOptions) (client.Written, error) {
	if !s.hasFailed.Swap(true) {
		time.Sleep(time.Second)
		return client.Written{}, client.ErrOverloaded
	}
	return s.Store.Put(ctx, key, value, o)
}

func TestPipelineStopsAfterASlowFailure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := &slowlyFailingStore{Store: frontend.Standalone(storetest.Node(t))}
		d := New(Options{Store: store, Logger: slog.New(slog.DiscardHandler)})
		defer d.Close()
		conn, served := net.Pipe()
		d.Admit(served)
		c := storetest.Talk(t, conn)
		expect := func(want string) {
			if got, err := c.In.ReadString('\n'); !strings.HasPrefix(got, want) {
				t.Errorf("got %q, %v, want %s", got, err, want)
			}
		}
		c.Send(strings.Repeat("set k 0 0 1\r\nx\r\n", 2))
		expect(overloaded)
		expect("SERVER_ERROR not executed")
		c.Send("get k\r\n")
		expect("END")
	})
}
