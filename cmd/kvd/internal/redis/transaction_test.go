package redis

import (
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/executor"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/wire"
)

func TestWatchNoticesCreateAndDelete(t *testing.T) {
	t.Parallel()
	eachWay(t, func(t *testing.T, d *Server) {
		c, other := dial(t, d), dial(t, d)
		for _, test := range []struct {
			name   string
			change func()
			want   string
		}{
			{"SET and DEL", func() { story(t, other, "SET k v => +OK\nDEL k => :1") }, "nil array"},
			{"SET and DEL in a transaction", func() { other.transaction("SET k v", "DEL k") }, "nil array"},
			{"SET and a past expiry", func() { other.transaction("SET k v", "PEXPIREAT k 1000") }, "nil array"},
			{"SET and expiry", func() {
				for other.do("SET k v PX 1"); other.do("EXISTS k") == ":1"; {
				}
			}, "nil array"},
			{"no change of the key", func() {
				story(t, other, "SET x v => +OK\nDEL x k => :1\nSET k v XX => nil\nTTL k => :-2\nWATCH k => +OK")
			}, "*[+OK]"},
		} {
			story(t, c, `WATCH k => +OK`)
			test.change()
			if got := c.transaction("SET k stale"); got != test.want {
				t.Errorf("%s: EXEC returned %s, want %s", test.name, got, test.want)
			}
		}
	})
}

func TestWatchNoticesChangeJustBeforeTheWrite(t *testing.T) {
	t.Parallel()
	d, store := serveHooked(t)
	c := dial(t, d)
	story(t, c, `WATCH k => +OK`)
	store.setHook(func(call storeCall) (err error) {
		if call.isWrite {
			if _, err = store.Store.Put(t.Context(), []byte("atomic/k"), nil, client.WriteOptions{}); err == nil {
				_, err = store.Store.Delete(t.Context(), []byte("atomic/k"), client.WriteOptions{})
			}
		}
		return err
	})
	if got := c.transaction("SET k stale"); got != "nil array" {
		t.Errorf("EXEC returned %s", got)
	}
}

func TestTransactionKeepsOrder(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ commands, tags int }{
		"short": {executor.MaxSequential, executor.MaxSequential}, "long": {3 * executor.MaxSequential, 7},
	} {
		d, store := serveHooked(t)
		var mu sync.Mutex
		var written []string
		store.setHook(func(call storeCall) error {
			mu.Lock()
			defer mu.Unlock()
			if call.isWrite {
				written = append(written, call.key)
			}
			return nil
		})
		var commands, keys []string
		for i := range test.commands {
			keys = append(keys, fmt.Sprintf("{%d}%d", i%test.tags, i))
			commands = append(commands, "INCRBY "+keys[i]+fmt.Sprint(" ", i))
		}
		got := dial(t, d).transaction(commands...)
		for i, reply := range strings.Fields(strings.Trim(got, "*[]")) {
			if reply != fmt.Sprint(":", i) {
				t.Fatalf("%s: reply %d is %s", name, i, reply)
			}
		}
		if test.commands > executor.MaxSequential { // only the order within each tag is kept
			byTag := func(a, b string) int { return strings.Compare(a[:3], b[:3]) }
			slices.SortStableFunc(keys, byTag)
			slices.SortStableFunc(written, byTag)
		}
		if !slices.Equal(written, keys) {
			t.Errorf("%s: written in the order %v", name, written)
		}
	}
}

func TestTransactionIsRefusedBeforeItsFirstWrite(t *testing.T) {
	t.Parallel()
	d, store := serveHooked(t)
	c := dial(t, d)
	story(t, c, fmt.Sprintf("SETRANGE full %d x => :%d", wire.MaxObjectValueBytes-1, wire.MaxObjectValueBytes))
	store.setHook(func(call storeCall) error {
		if call.isWrite {
			t.Errorf("%s was written", call.key)
		}
		if call.key == "down" {
			return &client.UnavailableError{Need: 2, Got: 1}
		}
		return nil
	})
	for last, want := range map[string]string{
		"APPEND full x":           valueTooLarge,
		"RENAME first b":          "-CROSSSLOT",
		"SET down v":              "-CLUSTERDOWN",
		"HSET down field v":       "-CLUSTERDOWN",
		"COPY first down REPLACE": "-CLUSTERDOWN",
	} {
		wantPrefix(t, last, c.transaction("SET first v", last), want)
	}
	wantPrefix(t, "one command", c.transaction("MSET first v down v"), "-CLUSTERDOWN")
}

// Released versions limit only the bytes of the queued commands.
func TestTransactionHasNoLimitOnCommands(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("sends 50,002 commands")
	}
	t.Parallel()
	d, _ := serveHooked(t)
	many := append(slices.Repeat([]string{"PING"}, 50_000), "SET a 1", "SET b 1")
	if got := dial(t, d).transaction(many...); !strings.HasSuffix(got, "+PONG +OK +OK]") {
		t.Errorf("got %.100s", got)
	}
}

func TestFailureInsideTransaction(t *testing.T) {
	t.Parallel()
	d, store := serveHooked(t)
	c := dial(t, d)
	store.setHook(func(call storeCall) error {
		if call.isWrite && call.key == "b" {
			return client.ErrOverloaded
		}
		return nil
	})
	wantPrefix(t, "nothing applied", c.transaction("GET a", "SET b 1", "SET c 1"), "-TRYAGAIN")
	got := c.transaction("SET a 1", "PING", "HGET a f", "SET b 1", "SET c 1")
	want := fmt.Sprintf("*[+OK +PONG -%s -ERR not executed: %s -%s]", errType,
		frontend.ErrorText(client.ErrOverloaded), errSkipped)
	if got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	story(t, c, `MGET a b c => *["1" nil nil]`)
}

func TestIncrRefusesNonCanonicalNumbers(t *testing.T) {
	t.Parallel()
	eachWay(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		for _, text := range []string{"007", "+5", "-0", "-01", "00"} {
			story(t, c, fmt.Sprintf("SET k %s => +OK\nINCR k => -%s\nDECRBY k 2 => -%[2]s\nGET k => %[1]q",
				text, errNoInt))
		}
	})
}

func TestExecAfterAFailedWatchWritesNothing(t *testing.T) {
	t.Parallel()
	d, store := serveHooked(t)
	c := dial(t, d)
	store.setHook(func(storeCall) error { return client.ErrOverloaded })
	wantPrefix(t, "WATCH", c.do("WATCH k"), "-TRYAGAIN")
	store.setHook(nil)
	for _, want := range []string{"nil array", "*[+OK]"} {
		if got := c.transaction("SET k v"); got != want {
			t.Errorf("EXEC returned %s, want %s", got, want)
		}
	}
}

// A client that pipelines WATCH, MULTI and EXEC sees the error of WATCH only after EXEC has run.
func TestExecAfterWatchingTooManyKeysWritesNothing(t *testing.T) {
	t.Parallel()
	eachWay(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		if got := c.do("WATCH" + strings.Repeat(" k", 1000)); !strings.HasPrefix(got, "-ERR too many watched") {
			t.Fatalf("WATCH returned %s", got)
		}
		if got := c.transaction("SET k unguarded"); got != "nil array" {
			t.Errorf("EXEC returned %s", got)
		}
		story(t, c, "EXISTS k => :0")
	})
}

func TestWatchOfAKeyOnDisk(t *testing.T) {
	t.Parallel()
	d, db := serveDisk(t)
	c := dial(t, d)
	story(t, c, `SET k v => +OK`)
	if err := db.Flush(); err != nil {
		t.Fatal(err)
	}
	story(t, c, `WATCH k => +OK`)
	if got := c.transaction("SET k w"); got != "*[+OK]" {
		t.Errorf("EXEC returned %s", got)
	}
}

func TestPipelineStopsAfterASlowFailure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := &hookedStore{Store: frontend.Standalone(storetest.Node(t))}
		d := New(Options{Store: store, Logger: slog.New(slog.DiscardHandler)})
		defer d.Close()
		conn, served := net.Pipe()
		d.Admit(served)
		c := &terminal{storetest.Talk(t, conn)}
		store.setHook(func(storeCall) error {
			store.setHook(nil)
			time.Sleep(time.Second)
			return &client.UnavailableError{Need: 2, Got: 1}
		})
		c.Send("INCR n\r\nINCR n\r\nMULTI\r\nINCR n\r\nEXEC\r\n")
		for _, want := range []string{"-CLUSTERDOWN", "-TRYAGAIN", "+OK", "+QUEUED", "-TRYAGAIN"} {
			wantPrefix(t, "reply", c.reply(), want)
		}
		story(t, c, `INCR n => :1`)
	})
}

// A listing runs after the transaction, which gives another result only if a write follows it.
func TestWriteAfterAListingAbortsTheTransaction(t *testing.T) {
	eachStore(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		story(t, c, "SET k v => +OK")
		for _, listing := range []string{"KEYS *", "SCAN 0", "DBSIZE"} {
			for _, write := range []string{"DEL k", `EVAL "return redis.call('del', 'k')" 0`} {
				wantPrefix(t, listing, c.transaction("SET other v", listing, "GET k", write), "-EXECABORT")
			}
		}
		if got := c.transaction("RENAME k l", "KEYS *", "GET l", "DBSIZE"); got != `*[+OK *["l"] "v" :1]` {
			t.Errorf("got %s", got)
		}
	})
}

// Redis executes all of these, so a client does not expect the rest of its transaction to run alone.
func TestLimitInsideATransactionWritesNothing(t *testing.T) {
	eachStore(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		story(t, c, "SET data v => +OK\nSADD set a => :1")
		for command, want := range map[string]string{
			"SETRANGE large 9000000 x":                        "-ERR string exceeds",
			"SRANDMEMBER set -2000000":                        "-ERR value is out of range",
			"SSCAN set 0 MATCH *" + strings.Repeat("a", 2000): "-ERR the pattern is too long",
		} {
			script := fmt.Sprintf(`EVAL "redis.call('del', 'data') redis.pcall(unpack(ARGV))" 0 %s`, command)
			wantPrefix(t, "MULTI", c.transaction("DEL data", command), want)
			wantPrefix(t, "script", c.do(script), want)
			wantPrefix(t, "script in MULTI", c.transaction("DEL set", "SADD set b", script), want)
			story(t, c, `GET data => "v"`+"\n"+`SMEMBERS set => *["a"]`)
		}
		wantPrefix(t, "a limit of Redis", c.transaction("DEL data", "SETRANGE large 536870912 x"), "*[:1 -ERR string")
	})
}
