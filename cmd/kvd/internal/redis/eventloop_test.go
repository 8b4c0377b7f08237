package redis

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/node"
)

// serveDisk starts a front end on a standalone node that keeps nothing in memory after a flush.
func serveDisk(t *testing.T) (*Server, *lsm.DB) {
	t.Helper()
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20, CacheBytes: -1})
	if err := errors.Join(err, node.InitStandalone(db)); err != nil {
		t.Fatal(err)
	}
	node := node.New(db, node.Options{})
	d := New(Options{Node: node, Store: frontend.Standalone(node), Logger: slog.New(slog.DiscardHandler)})
	if err := d.Listen("127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	d.Start()
	t.Cleanup(func() {
		if err := errors.Join(d.Close(), db.Close()); err != nil {
			t.Error(err)
		}
	})
	return d, db
}

// TestKeysOnDisk checks that commands that wait for the disk run exactly once and in order.
func TestKeysOnDisk(t *testing.T) {
	d, db := serveDisk(t)
	c := dial(t, d)
	story(t, c, `
		SET n 1 EX 1000 => +OK
		SET s old => +OK`)
	for i := range 5 {
		if err := db.Flush(); err != nil {
			t.Fatal(err)
		}
		c.Send("SET new 1\r\nINCR new\r\nINCR n\r\nGET new\r\nAPPEND s !\r\nSET s2 v EX 100\r\nGET n\r\n")
		got := []string{c.reply(), c.reply(), c.reply(), c.reply(), c.reply(), c.reply(), c.reply()}
		want := fmt.Sprintf(`[+OK :2 :%d "2" :%d +OK "%[1]d"]`, i+2, i+4)
		if fmt.Sprint(got) != want {
			t.Errorf("%s, want %s", got, want)
		}
	}
	story(t, c, `
		GET s => "old!!!!!"
		TTL s2 => :100`)
}

// Register the command FAULT key, which panics.
func init() {
	commands["fault"] = &command{name: "fault", arity: 2, keys: one, rule: canUpdate, on: func(c *call) error {
		c.Put(c.key(c.args[1]), []byte("v"), 0)
		panic("a fault")
	}}
}

// TestEventLoopIsNotBlockedByOneClient covers clients that send a partial command, read no replies
// or cause a panic.
func TestEventLoopIsNotBlockedByOneClient(t *testing.T) {
	testform.Slow(t)
	d := serve(t, Options{})
	story(t, dial(t, d), "SET large "+strings.Repeat("v", 50_000)+" => +OK")
	half, deaf := dial(t, d), dial(t, d)
	half.Send("SET k ")
	gone := make(chan struct{})
	go func() {
		defer close(gone)
		for range 1000 { // until the socket buffers are full
			if _, err := deaf.Write([]byte(strings.Repeat("GET large\r\n", 100))); err != nil {
				return
			}
		}
	}()
	var wg sync.WaitGroup
	for i := range 10 {
		wg.Go(func() {
			for n := range 50 {
				c := dial(t, d)
				story(t, c, fmt.Sprintf("SET k%d %d => +OK\nGET k%[1]d => \"%[2]d\"", i, n))
				if got := c.do("FAULT fault"); got != "EOF" {
					t.Errorf("a fault is answered by %s", got)
				}
			}
		})
	}
	wg.Wait()
	half.Send("v\r\n")
	if got := half.reply(); got != "+OK" {
		t.Error(got)
	}
	story(t, half, `
		GET k => "v"
		GET fault => nil`)
	_ = deaf.Close()
	<-gone
}

// TestShutdownDisconnectsClients covers both idle clients and clients that always have a command in
// flight.
func TestShutdownDisconnectsClients(t *testing.T) {
	d := serve(t, Options{})
	idle, half := dial(t, d), dial(t, d)
	story(t, idle, `SET k v => +OK`)
	half.Send("GET k\r\nGET ")
	if got := half.reply(); got != `"v"` {
		t.Error(got)
	}
	var wg sync.WaitGroup
	for range 20 { // keep a command in flight at all times
		busy := dial(t, d)
		busy.Send("GET k\r\nGET k\r\n")
		wg.Go(func() {
			for busy.reply() == `"v"` {
				if _, err := busy.Write([]byte("GET k\r\n")); err != nil {
					return
				}
			}
		})
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if err := d.Shutdown(ctx); err != nil {
		t.Error(err)
	}
	wg.Wait()
	for _, c := range []*terminal{idle, half} {
		if got := c.reply(); got != "EOF" {
			t.Errorf("after the end: %s", got)
		}
	}
}

// TestDrainingNodeRejectsCommands checks that clients do not wait for a node that accepts no more
// commands.
func TestDrainingNodeRejectsCommands(t *testing.T) {
	d := serve(t, Options{})
	c := dial(t, d)
	d.o.Node.Drain()
	c.Send("SET a 1\r\nGET a\r\nGET b\r\n")
	for range 3 {
		if got := c.reply(); !strings.HasPrefix(got, "-LOADING") {
			t.Error(got)
		}
	}
}

// TestOnlyShortReadsAreShared checks that long reads stay off the event loop, where they would
// delay all clients and wait for writes.
func TestOnlyShortReadsAreShared(t *testing.T) {
	for line, want := range map[string]tcp.Next{
		"GET k": tcp.Replied, "HGET h f": tcp.Replied, "TTL k": tcp.Replied,
		"SET k v": tcp.Grouped, "INCR k": tcp.Grouped, "MSET a 1 b 2": tcp.Grouped,
		"HSCAN h 0 MATCH *a*b": tcp.Dedicated, "HRANDFIELD h -1000000": tcp.Dedicated, "HMGET h f f": tcp.Dedicated,
		"MGET a b": tcp.Dedicated, "EXISTS a b": tcp.Dedicated, "SCAN 0": tcp.Dedicated, "MULTI": tcp.Dedicated,
	} {
		args := bytes.Fields([]byte(line))
		c, err := find(args)
		if err != nil {
			t.Fatal(err)
		}
		var s session
		s.Requests = []request{{commands["get"], nil}, {c, args}}
		if got := s.kind(); got != want {
			t.Errorf("%s: %v, want %v", line, got, want)
		}
	}
}
