package memcached

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// Each data block has a line that reads like a command. Where its end is certain, it is skipped;
// otherwise the connection is closed.
func TestDataBlockIsNeverExecuted(t *testing.T) {
	t.Parallel()
	d := serve(t, Options{}, false)
	story(t, dial(t, d), `set account 0 0 1|1 => STORED`)
	const data = "ab\r\ndelete account\r\ncd" // 22 bytes
	for line, staysOpen := range map[string]bool{
		"ms k 22 Tx": true, "ms k 22 I": true, "set k x 0 22": true, "cas k 0 0 22 x": true,
		"ms k S22 T0": false, "ms k": false, "ms k -22": false, "ms k 1 I": false, "ms my key 22": false,
		"SET k 0 0 22": false, "Set k": false, "MS k": false, "set\tk\t0\t0\t22": false, "lset k 7 0 0 22": false,
		"set k x 0 1": false, "set k 0 0 22 noreply x": false, "cas k 0 0 22": false, "set k 0 0 4294967318": false,
		"getset" + strings.Repeat(" 22", maxWords): false,
	} {
		c := dial(t, d)
		c.Send(line + "\r\n" + data + "\r\nversion\r\n")
		if got := c.reply(); !strings.Contains(got, "ERROR") {
			t.Errorf("%.30q: %s", line, got)
		}
		got := c.reply()
		if got == errBadChunk.Error() {
			got = c.reply()
		}
		isClosed := strings.Contains(got, "EOF") || strings.Contains(got, "reset")
		if staysOpen && got != "VERSION "+serverVersion || !staysOpen && !isClosed {
			t.Errorf("%.30q is followed by %s", line, got)
		}
		if got := dial(t, d).do("add account 0 0 1\r\n1"); got != "NOT_STORED" {
			t.Errorf("%.30q: its data was executed", line)
		}
	}
}

func TestOtherProtocolIsLoggedOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		d := New(Options{Logger: slog.New(slog.NewTextHandler(&log, nil))})
		for range 2 {
			story(t, connect(t, d), `GET / HTTP/1.1 => EOF`)
		}
		d.Server.Close()
		if strings.Count(log.String(), "unsupported protocol") != 1 {
			t.Errorf("want one line:\n%s", &log)
		}
	})
}

// emptyStore has no keys, and supports only reads.
type emptyStore struct{ frontend.Store }

func (emptyStore) Get(context.Context, []byte, client.ReadOptions) (client.Values, error) {
	return client.Values{}, nil
}

// limitedStore has the value limit of a cluster, and fails deletions on demand.
type limitedStore struct {
	frontend.Store
	deletions atomic.Int64 // that still succeed
}

func (s *limitedStore) Put(ctx context.Context, key, value []byte, o client.WriteOptions) (client.Written, error) {
	if len(value) > 2<<20 {
		return client.Written{}, &kv.ValueSizeError{Bytes: len(value), Max: 2 << 20}
	}
	return s.Store.Put(ctx, key, value, o)
}

func (s *limitedStore) DeleteIf(ctx context.Context, key []byte, when client.Condition) error {
	if s.deletions.Add(-1) < 0 {
		return client.ErrOverloaded
	}
	return s.Store.DeleteIf(ctx, key, when)
}

func serveLimited(t *testing.T, deletions int64) *Server {
	s := &limitedStore{Store: frontend.Standalone(storetest.Node(t))}
	s.deletions.Store(deletions)
	d := New(Options{Store: s, Flush: true, Logger: slog.New(slog.DiscardHandler)})
	if err := d.Listen("127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	d.Start()
	t.Cleanup(func() { _ = d.Close() })
	return d
}

func storeCommand(name string, size int) string {
	return fmt.Sprintf("%s k 0 0 %d\r\n%s", name, size, strings.Repeat("v", size))
}

func TestTooLargeSetRemovesOldValue(t *testing.T) {
	t.Parallel()
	for size, d := range map[int]*Server{8<<20 + 1: serve(t, Options{}, false), 2<<20 + 1: serveLimited(t, 1)} {
		c := dial(t, d)
		for _, step := range [][2]string{
			{storeCommand("set", safeValueBytes+1), "STORED"},
			{storeCommand("set", size), string(errTooLarge)},
			{"get k", "END"},
		} {
			if got := c.do(step[0]); got != step[1] {
				t.Errorf("%.20q: %.50s, want %s", step[0], got, step[1])
			}
		}
	}
	// "Too large" would imply that the old value is gone.
	c := dial(t, serveLimited(t, 0))
	c.do(storeCommand("set", 1))
	if got := c.do(storeCommand("set", 2<<20+1)); got != overloaded {
		t.Error(got)
	}
	// No other command removes it.
	if got := c.do(storeCommand("replace", 8<<20+1)); got != string(errTooLarge) {
		t.Error(got)
	}
	story(t, c, `get k => VALUE k 0 1 | v | END`)
}

func TestFailedFlushIsReportedTruthfully(t *testing.T) {
	t.Parallel()
	c := dial(t, serveLimited(t, 1))
	story(t, c, `
		set a 0 0 1|x => STORED
		set b 0 0 1|x => STORED`)
	if got := c.do("flush_all"); !strings.HasPrefix(got, "SERVER_ERROR outcome unknown") {
		t.Errorf("one of two keys is deleted: %s", got)
	}
	// Clients send noreply by default, and would take the cache for empty.
	story(t, dial(t, serve(t, Options{}, false)), `flush_all noreply => EOF`)
	story(t, c, `flush_all 10 noreply => EOF`)
}

// A hash survives a flush that is interrupted, and is corrupt if the flush has deleted its pages.
func TestFlushLeavesThePagesOfHashesToTheSweeper(t *testing.T) {
	t.Parallel()
	d := serveLimited(t, 1)
	root := []byte("atomic/hash")
	page := ring.Companion(d.prefix, root, fmt.Appendf(nil, "h%032xp0", 7))
	for _, key := range [][]byte{root, page} {
		if _, err := d.o.Store.Put(t.Context(), key, []byte("v"), client.WriteOptions{}); err != nil {
			t.Fatal(err)
		}
	}
	story(t, dial(t, d), `
		flush_all => OK
		get hash => END`)
	if v, err := d.o.Store.Get(t.Context(), page, client.ReadOptions{}); err != nil || len(v.All) != 1 {
		t.Errorf("the page was not left to the sweeper: %q, %v", v.All, err)
	}
}

// CLIENT_ERROR means that nothing was written, but the first key has been touched.
func TestPartlyAppliedGatReportsUnknownOutcome(t *testing.T) {
	t.Parallel()
	eachWay(t, func(t *testing.T, d *Server) {
		hash := append(frontend.HeadOf(frontend.HashType), "\x01a\x01b"...)
		if _, err := d.o.Store.Put(t.Context(), []byte("atomic/hash"), hash, client.WriteOptions{}); err != nil {
			t.Fatal(err)
		}
		c := dial(t, d)
		story(t, c, `set k 0 0 1|x => STORED`)
		for _, name := range []string{"gat", "gats"} {
			story(t, c, name+` 100 hash => `+string(errNoText))
			if got := c.do(name + " 100 k hash"); !strings.HasPrefix(got, "SERVER_ERROR outcome unknown") {
				t.Errorf("%s: %s", name, got)
			}
		}
	})
}

func TestInDoubtErrorsReportUnknownOutcome(t *testing.T) {
	t.Parallel()
	for _, err := range []error{kv.ErrInDoubt, &client.InDoubtError{Need: 2, Got: 1},
		fmt.Errorf("%w: %w", context.DeadlineExceeded, kv.ErrInDoubt),
		fmt.Errorf("%w: %w", client.ErrInDoubt, frontend.ErrTooLarge)} {
		if got := formatError(err); !strings.HasPrefix(got, "SERVER_ERROR outcome unknown") {
			t.Errorf("%v: %s", err, got)
		}
	}
}

// TestQuitNeedsNoPassword checks that quit closes an unauthenticated connection immediately.
func TestQuitNeedsNoPassword(t *testing.T) {
	t.Parallel()
	story(t, dial(t, serve(t, Options{Password: "0123456789abcdef"}, false)), `quit => EOF`)
}

func TestLongPipelineDoesNotDeadlock(t *testing.T) {
	t.Parallel()
	value := strings.Repeat("v", 20_000)
	request := "set k 0 0 20000\r\n" + value + "\r\nget k\r\n"
	reply := "STORED\r\nVALUE k 0 20000\r\n" + value + "\r\nEND\r\n"
	for _, o := range []Options{{}, {TLS: storetest.TLS(t)}} {
		storetest.Pipeline(t, serve(t, o, false).Addr(), o.TLS != nil, 1000, request, reply, "quit\r\n")
	}
}
