package redis

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// storeCall is a request that a hookedStore is about to pass on.
type storeCall struct {
	isWrite bool
	key     string // without the bucket
	options client.WriteOptions
}

// hookedStore calls a hook before each request. An error of the hook refuses the request.
type hookedStore struct {
	frontend.Store
	hook atomic.Pointer[func(storeCall) error]
}

func (s *hookedStore) setHook(hook func(storeCall) error) { s.hook.Store(&hook) }

func (s *hookedStore) before(isWrite bool, key []byte, o client.WriteOptions) error {
	if hook := s.hook.Load(); hook != nil && *hook != nil {
		return (*hook)(storeCall{isWrite, strings.TrimPrefix(string(key), "atomic/"), o})
	}
	return nil
}

// Ring makes the front end apply the size limits of a cluster.
func (s *hookedStore) Ring(context.Context) (wire.Ring, error) { return wire.Ring{}, nil }

func (s *hookedStore) Get(ctx context.Context, key []byte, o client.ReadOptions) (client.Values, error) {
	if err := s.before(false, key, client.WriteOptions{}); err != nil {
		return client.Values{}, err
	}
	return s.Store.Get(ctx, key, o)
}

func (s *hookedStore) GetAll(ctx context.Context, keys [][]byte, o client.ReadOptions) ([]client.Values, error) {
	all := make([]client.Values, len(keys))
	for i, key := range keys {
		var err error
		if all[i], err = s.Get(ctx, key, o); err != nil {
			return nil, err
		}
	}
	return all, nil
}

func (s *hookedStore) Put(ctx context.Context, key, value []byte, o client.WriteOptions) (client.Written, error) {
	if err := s.before(true, key, o); err != nil {
		return client.Written{}, err
	}
	return s.Store.Put(ctx, key, value, o)
}

func (s *hookedStore) Delete(ctx context.Context, key []byte, o client.WriteOptions) (client.Written, error) {
	if err := s.before(true, key, o); err != nil {
		return client.Written{}, err
	}
	return s.Store.Delete(ctx, key, o)
}

func (s *hookedStore) PutIf(ctx context.Context, key, value []byte, when client.Condition,
	o client.WriteOptions) (client.Written, error) {
	if err := s.before(true, key, o); err != nil {
		return client.Written{}, err
	}
	return s.Store.PutIf(ctx, key, value, when, o)
}

func (s *hookedStore) DeleteIf(ctx context.Context, key []byte, when client.Condition) error {
	if err := s.before(true, key, client.WriteOptions{}); err != nil {
		return err
	}
	return s.Store.DeleteIf(ctx, key, when)
}

func (s *hookedStore) Add(ctx context.Context, key []byte, by int64, o client.WriteOptions) (int64, error) {
	if err := s.before(true, key, o); err != nil {
		return 0, err
	}
	return s.Store.Add(ctx, key, by, o)
}

// serveStore starts a front end that treats store as a cluster.
func serveStore(t *testing.T, store frontend.Store) *Server {
	t.Helper()
	d := New(Options{Store: store, Logger: slog.New(slog.DiscardHandler)})
	if err := d.Listen("127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	d.Start()
	t.Cleanup(func() {
		if err := d.Close(); err != nil {
			t.Error(err)
		}
	})
	return d
}

func serveHooked(t *testing.T) (*Server, *hookedStore) {
	t.Helper()
	store := &hookedStore{Store: frontend.Standalone(storetest.Node(t))}
	return serveStore(t, store), store
}

// transaction sends commands between MULTI and EXEC, and returns the reply to EXEC.
func (c *terminal) transaction(commands ...string) string {
	go c.Send("MULTI\r\n" + strings.Join(commands, "\r\n") + "\r\nEXEC\r\n")
	for range 1 + len(commands) {
		c.reply()
	}
	return c.reply()
}

func wantPrefix(t *testing.T, what, got, prefix string) {
	t.Helper()
	if !strings.HasPrefix(got, prefix) {
		t.Errorf("%s: got %.200s, want %s...", what, got, prefix)
	}
}

func TestFailedReadWritesNothing(t *testing.T) {
	t.Parallel()
	d, store := serveHooked(t)
	c := dial(t, d)
	story(t, c, `WATCH absent => +OK`)
	store.setHook(func(call storeCall) error {
		if call.isWrite {
			t.Errorf("%s was written after a failed read", call.key)
		}
		return client.ErrOverloaded
	})
	wantPrefix(t, "EXEC after WATCH", c.transaction("SET absent v"), "-TRYAGAIN")
	wantPrefix(t, "EXEC", c.transaction("APPEND k x", "SET k v"), "-TRYAGAIN")
	for _, command := range []string{
		"HSET h f v", "HSETNX h f v", "HINCRBY h f 1", "HINCRBYFLOAT h f 1", "SET k v NX", "SET k v GET",
		"SET k v KEEPTTL", "SETNX k v", "GETSET k v", "APPEND k v", "SETRANGE k 1 v", "SETBIT k 1 1",
		"INCRBYFLOAT k 1", "MSETNX k v", "MSETEX 1 k v NX", "DEL a b", "COPY a b", "MGET a b",
	} {
		wantPrefix(t, command, c.do(command), "-TRYAGAIN")
	}
}

// HALF key writes a key and then fails, as a script can.
func init() {
	commands["half"] = &command{name: "half", arity: 2, keys: one, flags: writes, rule: canUpdate,
		on: func(c *call) error {
			c.Put(c.key(c.args[1]), []byte("half"), 0)
			return errType
		}}
}

func TestFailedCommandWritesNothing(t *testing.T) {
	t.Parallel()
	eachWay(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		story(t, c, "HALF k => -"+string(errType)+"\nGET k => nil")
		got := c.transaction("HALF k", "APPEND k a", "HALF k", "GET k")
		if want := fmt.Sprintf(`*[-%s :1 -%[1]s "a"]`, errType); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
		story(t, c, `GET k => "a"`)
	})
}

func TestPartlyAppliedCommandIsNotRetryable(t *testing.T) {
	t.Parallel()
	d, store := serveHooked(t)
	c := dial(t, d)
	store.setHook(func(call storeCall) error {
		if call.isWrite && call.key == "b" {
			return &client.UnavailableError{Need: 2, Got: 1}
		}
		return nil
	})
	wantPrefix(t, "MSET", c.do("MSET a 1 b 2"), "-ERR outcome unknown: some of the keys were written")
	wantPrefix(t, "SET", c.do("SET b 2"), "-CLUSTERDOWN")

	large := strings.Repeat("v", wire.MaxObjectValueBytes+1)
	c.Send(fmt.Sprintf("*5\r\n$4\r\nMSET\r\n$1\r\nx\r\n$1\r\n1\r\n$1\r\ny\r\n$%d\r\n%s\r\n", len(large), large))
	wantPrefix(t, "MSET with a value that is too large", c.reply(), valueTooLarge)
	story(t, c, `EXISTS x y => :0`)
}

// valueTooLarge is the reply to a value that exceeds the limit of a cluster by one byte.
var valueTooLarge = "-ERR " + frontend.ErrorText(
	&client.ValueSizeError{Bytes: wire.MaxObjectValueBytes + 1, Max: wire.MaxObjectValueBytes})

func TestOnlyRefusedWritesAreRetryable(t *testing.T) {
	t.Parallel()
	d, store := serveHooked(t)
	c := dial(t, d)
	const unknown = "-ERR outcome unknown: "
	for _, test := range []struct {
		err  error
		want string
	}{
		{client.ErrOverloaded, "-TRYAGAIN"},
		{client.ErrClock, "-TRYAGAIN"},
		{&wire.NotLeaderError{}, "-TRYAGAIN"},
		{&client.RemoteError{Sentinel: context.DeadlineExceeded}, "-TRYAGAIN"},
		{&client.UnavailableError{Need: 2}, "-CLUSTERDOWN"},
		{client.ErrDraining, "-LOADING"},
		{client.ErrDiskFull, "-MISCONF"},
		{&client.InDoubtError{Need: 2}, unknown},
		{fmt.Errorf("%w: %w", client.ErrInDoubt, client.ErrDraining), unknown},
		{fmt.Errorf("%w: %w", kv.ErrInDoubt, client.ErrDiskFull), unknown},
		{context.DeadlineExceeded, unknown},
		{errors.New("connection reset"), unknown},
	} {
		for _, command := range []string{"SET k v", "INCR n", "HSET h f v"} {
			var writes atomic.Int32
			store.setHook(func(call storeCall) error {
				if !call.isWrite {
					return nil
				}
				writes.Add(1)
				return test.err
			})
			wantPrefix(t, fmt.Sprintf("%s with %v", command, test.err), c.do(command), test.want)
			if n := writes.Load(); n != 1 {
				t.Errorf("%s with %v: %d writes were sent", command, test.err, n)
			}
		}
	}
}

func TestStalledDiskIsRetryableAlsoOnAnotherNode(t *testing.T) {
	_, remote := wire.DecodeResponse(wire.AppendOpError(nil, lsm.ErrDiskStalled))
	for _, err := range []error{lsm.ErrDiskStalled, remote} {
		if code := codeOf(err); code != codeTryAgain {
			t.Errorf("%v: %s", err, code)
		}
	}
}
