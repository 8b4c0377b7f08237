package frontendtest

import (
	"context"
	"fmt"
	"io"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/memcached"
	"kvd/cmd/kvd/internal/redis"
	"kvd/lsm/budget"
	"kvd/lsm/procs"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// These tests use sockets, because pipes bypass the event loop.

type server interface {
	Listen(addr string) error
	Start()
	Addr() string
	Count() int
	Shutdown(ctx context.Context) error
	Close() error
}

// dialect is how a protocol accesses values of one byte. In its texts, # is the key and @ the value.
type dialect struct {
	open                    func(o frontend.Options) server
	set, stored, get, found string
}

var dialects = map[protocol]dialect{
	viaRedis: {func(o frontend.Options) server { return redis.New(o) },
		"*3\r\n$3\r\nSET\r\n$3\r\n#\r\n$1\r\n@\r\n", "+OK\r\n", "*2\r\n$3\r\nGET\r\n$3\r\n#\r\n", "$1\r\n@\r\n"},
	viaMemcached: {func(o frontend.Options) server { return memcached.New(o) },
		"set # 0 0 1\r\n@\r\n", "STORED\r\n", "get #\r\n", "VALUE # 0 1\r\n@\r\nEND\r\n"},
}

// exchange is a pipeline and its replies.
type exchange struct{ request, reply string }

// script translates steps such as "key=1", a write, and "key?1", a read. Keys have three bytes.
func (d dialect) script(steps string) (e exchange) {
	for _, step := range strings.Fields(steps) {
		request, reply := d.get, d.found
		if step[3] == '=' {
			request, reply = d.set, d.stored
		}
		fill := strings.NewReplacer("#", step[:3], "@", step[4:])
		e.request += fill.Replace(request)
		e.reply += fill.Replace(reply)
	}
	return e
}

func (e exchange) run(c *storetest.Terminal) {
	c.T.Helper()
	c.Send(e.request)
	e.expect(c)
}

func (e exchange) expect(c *storetest.Terminal) {
	c.T.Helper()
	got := make([]byte, len(e.reply))
	if _, err := io.ReadFull(c.In, got); err != nil || string(got) != e.reply {
		c.T.Fatalf("got %.300q, %v; want %.300q", got, err, e.reply)
	}
}

func (d dialect) serve(t *testing.T, o frontend.Options) server {
	s := d.open(o)
	if err := s.Listen("127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	s.Start()
	t.Cleanup(func() { _ = s.Close() })
	return s
}

// dial returns a connection that has sent its first command, which no event loop executes.
func (d dialect) dial(t *testing.T, s server) *storetest.Terminal {
	c := storetest.Dial(t, s.Addr())
	d.script("any=0").run(c)
	return c
}

func eachDialect(t *testing.T, test func(t *testing.T, d dialect, o frontend.Options)) {
	for p, d := range dialects {
		t.Run(string(p), func(t *testing.T) { test(t, d, startLinkedCluster(t, 1)) })
	}
}

// startHook replaces the method Start of a store.
type startHook struct {
	frontend.Store
	start func(requests []*frontend.Request)
}

func (s startHook) Start(requests []*frontend.Request) { s.start(requests) }

// stall holds back the requests for the key "bad", as a partition without a quorum does. For each of
// them, the channel receives a function that lets it continue.
func stall(t *testing.T, o *frontend.Options) <-chan func() {
	store, held := o.Store, make(chan func(), 1024)
	o.Store = startHook{store, func(requests []*frontend.Request) {
		for _, r := range requests {
			release := sync.OnceFunc(func() { store.Start([]*frontend.Request{r}) })
			if string(r.Op.Key) != "atomic/bad" {
				release()
				continue
			}
			context.AfterFunc(t.Context(), release)
			held <- release
		}
	}}
	return held
}

func TestStalledPartitionDoesNotStallOtherConnections(t *testing.T) {
	eachDialect(t, func(t *testing.T, d dialect, o frontend.Options) {
		held := stall(t, &o)
		s := d.serve(t, o)
		stalled, e := d.dial(t, s), d.script("one=1 bad=2 one?1")
		stalled.Send(e.request)
		release := <-held
		later := d.script("one=3 one?3")
		stalled.Send(later.request)
		for range procs.All() { // one of them shares the event loop
			d.script("two=2 two?2").run(d.dial(t, s))
		}
		release()
		e.expect(stalled)
		later.expect(stalled)
	})
}

func TestReadyConnectionsShareABatch(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only an event loop guarantees it")
	}
	eachDialect(t, func(t *testing.T, d dialect, o frontend.Options) {
		var pause sync.Mutex
		var isShared atomic.Bool
		store := o.Store
		o.Store = startHook{store, func(requests []*frontend.Request) {
			pause.Lock()
			defer pause.Unlock()
			isShared.CompareAndSwap(false, len(requests) > 1)
			store.Start(requests)
		}}
		s, e := d.serve(t, o), d.script("any?0")
		var conns []*storetest.Terminal
		for range 8 + 2*procs.All() {
			conns = append(conns, d.dial(t, s))
		}
		pause.Lock()
		for _, c := range conns {
			c.Send(e.request)
		}
		pause.Unlock()
		for _, c := range conns {
			e.expect(c)
		}
		if !isShared.Load() {
			t.Error("each request was a batch of its own")
		}
	})
}

func TestPipelineKeepsItsOrderAcrossRetries(t *testing.T) {
	eachDialect(t, func(t *testing.T, d dialect, o frontend.Options) {
		var calls atomic.Int64
		flaky := &faultyStore{Store: o.Store, inject: func(storeCall) *fault {
			if calls.Add(1)%7 == 0 {
				return overloaded
			}
			return nil
		}}
		o.Store = startHook{o.Store, flaky.Start}
		c := d.dial(t, d.serve(t, o))
		for keys := 1; keys < 40; keys += 3 {
			var steps strings.Builder
			for _, step := range []string{"=1", "=2", "?2", "=3", "?3"} {
				for key := range keys {
					fmt.Fprintf(&steps, "%03d%s ", key, step)
				}
			}
			d.script(steps.String()).run(c)
		}
	})
}

func TestOnlyARefusedWriteIsRepeated(t *testing.T) {
	eachDialect(t, func(t *testing.T, d dialect, o frontend.Options) {
		var j injector
		o.Store = &faultyStore{Store: o.Store, inject: func(c storeCall) *fault { return j.inject(0, c) }}
		c := d.dial(t, d.serve(t, o))
		for _, f := range []*fault{overloaded, {err: &wire.InDoubtError{Need: 2}},
			{err: context.DeadlineExceeded}, {err: &wire.MessageError{}},
			{err: fmt.Errorf("%w: %w", client.ErrInDoubt, client.ErrDraining)}} {
			j.mu.Lock()
			j.plan = plan{site{storeCall: storeCall{"Put", "atomic/bad", true}}: f}
			j.sites = nil
			j.mu.Unlock()
			want, next, calls := "outcome unknown", "not executed", 2
			if f == overloaded {
				want, next, calls = d.stored, d.stored, 4
			}
			c.Send(d.script("one=1 bad=1 two=1").request)
			for _, want := range []string{d.stored, want, next} {
				if line, _ := c.In.ReadString('\n'); !strings.Contains(line, want) {
					t.Fatalf("after %v: got %q, want %q", f.err, line, want)
				}
			}
			j.mu.Lock()
			if len(j.sites) != calls {
				t.Errorf("after %v: the calls were %v, want %d", f.err, j.sites, calls)
			}
			j.mu.Unlock()
		}
	})
}

func TestConnectionClosedWithCommandsInFlight(t *testing.T) {
	eachDialect(t, func(t *testing.T, d dialect, o frontend.Options) {
		held := stall(t, &o)
		s := d.serve(t, o)
		closed := d.dial(t, s)
		large := strings.Repeat("v", 2*budget.FreeBytes) // a smaller value needs no reservation
		if _, err := o.Store.Put(t.Context(), []byte("atomic/any"), []byte(large), client.WriteOptions{}); err != nil {
			t.Fatal(err)
		}
		closed.Send(d.script("bad=1 any?0").request)
		release := <-held
		_ = closed.Close()
		next := d.dial(t, s) // it must not receive the replies of the other
		release()
		await(t, "the release of the connection", func() bool { return s.Count() == 1 })
		e := d.script("bad?1")
		next.Send(e.request)
		(<-held)()
		e.expect(next)
		await(t, "the release of all memory", func() bool { return o.Memory.Metrics().UsedBytes == 0 })
	})
}

func TestShutdownWaitsForCommandsInFlight(t *testing.T) {
	eachDialect(t, func(t *testing.T, d dialect, o frontend.Options) {
		held := stall(t, &o)
		s := d.serve(t, o)
		c, idle, e := d.dial(t, s), d.dial(t, s), d.script("bad=1")
		c.Send(e.request)
		release := <-held
		over := make(chan error, 1)
		go func() { over <- s.Shutdown(t.Context()) }()
		if _, err := idle.In.ReadByte(); err != io.EOF || len(over) > 0 {
			t.Fatalf("the idle connection got %v; Shutdown has returned: %v", err, len(over) > 0)
		}
		release()
		e.expect(c)
		if err := <-over; err != nil {
			t.Error(err)
		}
	})
}

func TestEventLoopHandsOverUnusualCommands(t *testing.T) {
	o, d := startLinkedCluster(t, 1), dialects[viaRedis]
	c := d.dial(t, d.serve(t, o))
	large := "$200000\r\n" + strings.Repeat("v", 200_000) + "\r\n"
	for _, e := range []exchange{
		{"SET a 1 NX\r\n", "+OK\r\n"},
		{"SET b 1\r\nSET a 2 NX\r\n", "+OK\r\n$-1\r\n"},
		{"SET a 1 EX\r\n", "-ERR syntax error\r\n"},
		{"SET a 1 EX 1000\r\n", "+OK\r\n"},
		{"SET b 1 PXAT 99999999999999\r\n", "+OK\r\n"},
		{"PEXPIRETIME b\r\n", ":99999999999999\r\n"},
		{"SETEX c 1000 1\r\n", "+OK\r\n"},
		{"PERSIST c\r\n", ":1\r\n"},
		{"SET a 1 PXAT 1\r\n", "+OK\r\n"},
		{"EXISTS a\r\n", ":0\r\n"},
		{"EXISTS a b c\r\n", ":2\r\n"},
		{"HSET h f 1\r\n", ":1\r\n"},
		{"GET h\r\n", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"},
		{"*3\r\n$3\r\nSET\r\n$1\r\na\r\n" + large, "+OK\r\n"},
		{"GET a\r\nGET b\r\n", large + "$1\r\n1\r\n"},
		{"SET a \"\"\r\n", "+OK\r\n"},
		{"GET a\r\n", "$0\r\n\r\n"},
	} {
		e.run(c)
	}
}

func await(t *testing.T, what string, isDone func() bool) {
	t.Helper()
	for began := time.Now(); !isDone(); time.Sleep(time.Millisecond) {
		if time.Since(began) > time.Minute {
			t.Fatal("timed out waiting for ", what)
		}
	}
}
