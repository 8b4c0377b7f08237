package redis

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/cmd/kvprove/testform"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/node"
	"kvd/replication/wire"
)

// asCluster makes a front end use the cluster code path on a single node, so that commands read and
// then write conditionally.
const asCluster = "atomic"

// eachWay runs test on both the standalone and the cluster code path.
func eachWay(t *testing.T, test func(t *testing.T, d *Server)) {
	for name, bucket := range map[string]string{"standalone": "", "cluster": asCluster} {
		t.Run(name, func(t *testing.T) { test(t, serve(t, Options{Bucket: bucket})) })
	}
}

// serve starts a front end on a standalone node.
func serve(t testing.TB, o Options) *Server {
	t.Helper()
	return serveNode(t, storetest.Node(t), o)
}

func serveNode(t testing.TB, node *node.Node, o Options) *Server {
	t.Helper()
	o.Store, o.Logger = frontend.Standalone(node), slog.New(slog.DiscardHandler)
	if o.Bucket != asCluster {
		o.Node = node
	}
	d := New(o)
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

type terminal struct{ *storetest.Terminal }

func dial(t testing.TB, d *Server) *terminal {
	t.Helper()
	return &terminal{storetest.Dial(t, d.Addr())}
}

// do sends a command and returns the reply, formatted on one line.
func (c *terminal) do(line string) string {
	c.Send(line + "\r\n")
	return c.reply()
}

func (c *terminal) reply() string {
	line, err := c.In.ReadString('\n')
	if err != nil {
		return err.Error()
	}
	line = strings.TrimSuffix(line, "\r\n")
	n, _ := strconv.Atoi(line[1:])
	switch line[0] {
	case '$':
		if n < 0 {
			return "nil"
		}
		b := make([]byte, n+2)
		if _, err := io.ReadFull(c.In, b); err != nil {
			return err.Error()
		}
		return strconv.Quote(string(b[:n]))
	case '*', '%', '~':
		if n < 0 {
			return "nil array"
		}
		if line[0] == '%' {
			n *= 2
		}
		all := make([]string, n)
		for i := range all {
			all[i] = c.reply()
		}
		return line[:1] + "[" + strings.Join(all, " ") + "]"
	}
	return line
}

// story runs a script with one "command => reply" per line, and checks each reply.
func story(t *testing.T, c *terminal, lines string) {
	t.Helper()
	began := time.Now()
	for line := range strings.SplitSeq(strings.TrimSpace(lines), "\n") {
		command, want, _ := strings.Cut(strings.TrimSpace(line), " => ")
		got := c.do(command)
		if got != want && !(strings.HasPrefix(command, "TTL ") && isAgedTTL(got, want, time.Since(began))) {
			t.Errorf("%s\n  is %s\nwant %s", command, got, want)
		}
	}
}

// isAgedTTL reports whether the TTL reply got is below want by no more than the time that has elapsed.
func isAgedTTL(got, want string, elapsed time.Duration) bool {
	left, _ := strconv.Atoi(strings.TrimPrefix(got, ":"))
	full, _ := strconv.Atoi(strings.TrimPrefix(want, ":"))
	return 0 < left && left < full && time.Duration(full-left)*time.Second <= elapsed.Round(time.Second)
}

func TestStrings(t *testing.T) { eachWay(t, testStrings) }

func testStrings(t *testing.T, d *Server) {
	story(t, dial(t, d), `
		GET k => nil
		set k v => +OK
		GET k => "v"
		SET k w NX => nil
		SET k w XX GET => "v"
		SET k x IFEQ v => nil
		SET k w EX 1 EX 100 => +OK
		GETEX k EX 1 EX 200 => "w"
		TTL k => :200
		GETEX k PERSIST => "w"
		TTL k => :-1
		GETEX k PERSIST EX 1 => -ERR syntax error
		GETEX k EX 1 PX 1 => -ERR syntax error
		GETEX k NX => -ERR syntax error
		SET k x IFEQ w => +OK
		SET k x NX XX => -ERR syntax error
		SET k x EX 0 => -ERR invalid expire time in 'set' command
		SETNX k y => :0
		GETSET k y => "x"
		APPEND k z => :2
		STRLEN k => :2
		GETRANGE k -1 -1 => "z"
		SETRANGE k 3 ! => :4
		GET k => "yz\x00!"
		GETDEL k => "yz\x00!"
		EXISTS k k => :0
		MSET a 1 b 2 => +OK
		MSETNX b 3 c 3 => :0
		MGET a b c => *["1" "2" nil]
		MSETEX 2 x 1 y 2 EX 100 => :1
		TTL y => :100
		MSETEX 1 x 3 NX => :0
		MSETEX 3 x 1 y 2 => -ERR invalid numkeys value
		DEL x y => :2
		INCR a => :2
		INCRBY a 9223372036854775807 => -ERR increment or decrement would overflow
		DECRBY a 5 => :-3
		INCRBYFLOAT a 0.5 => "-2.5"
		SET f 0.1 => +OK
		INCRBYFLOAT f 0.2 => "0.3"
		INCRBYFLOAT f -0.3 => "0"
		INCRBYFLOAT f 5e3 => "5000"
		INCRBYFLOAT f inf => -ERR increment would produce NaN or Infinity
		INCRBYFLOAT f 0x1 => -ERR value is not a valid float
		DEL f => :1
		INCR a => -ERR value is not an integer or out of range
		DELEX b IFEQ 1 => :0
		DELEX b IFEQ 2 => :1
		DEL a b => :1
		DBSIZE => :0
		SET "" e => +OK
		KEYS * => *[""]
		SET h \x00kvd\x00h => +OK
		GET h => "\\x00kvd\\x00h"
		SET h "\x00kvd\x00h" => +OK
		GET h => "\x00kvd\x00h"
		TYPE h => +string`)
}

// TestBits compares BITCOUNT with a bit-by-bit count for every range.
func TestBits(t *testing.T) { eachWay(t, testBits) }

func testBits(t *testing.T, d *Server) {
	c := dial(t, d)
	story(t, c, `
		SETBIT b 1 1 => :0
		SETBIT b 17 1 => :0
		GET b => "@\x00@"
		SETBIT b 17 0 => :1
		GETBIT b 1 => :1
		GETBIT b 17 => :0
		GETBIT b 1000 => :0
		SETBIT b 67108864 1 => -ERR bit offset is not an integer or out of range
		SETBIT b -1 1 => -ERR bit offset is not an integer or out of range
		SETBIT b 1 2 => -ERR bit is not an integer or out of range
		BITCOUNT b 0 => -ERR syntax error
		BITCOUNT x => :0
		SET b foobar => +OK
		BITCOUNT b => :26
		BITCOUNT b 1 1 => :6
		BITCOUNT b 1 1 BYTE => :6
		BITCOUNT b 5 30 BIT => :17`)
	const size = 48
	for from := -size - 1; from <= size; from += 3 {
		for to := -size - 1; to <= size; to += 5 {
			want := 0
			first, last := from, to
			if from < 0 {
				first = max(from+size, 0)
			}
			if to < 0 {
				last = max(to+size, 0)
			}
			for i := first; i <= min(last, size-1) && !(from < 0 && to < 0 && from > to); i++ {
				want += int("foobar"[i/8] >> (7 - i%8) & 1)
			}
			if got := c.do(fmt.Sprintf("BITCOUNT b %d %d BIT", from, to)); got != fmt.Sprint(":", want) {
				t.Errorf("from %d to %d: %s, want %d", from, to, got, want)
			}
		}
	}
}

func TestExpiry(t *testing.T) { eachWay(t, testExpiry) }

func testExpiry(t *testing.T, d *Server) {
	story(t, dial(t, d), `
		SET k v EX 100 => +OK
		TTL k => :100
		SET k w KEEPTTL => +OK
		TTL k => :100
		INCR n => :1
		TTL n => :-1
		TTL none => :-2
		EXPIRE k 50 GT => :0
		EXPIRE k 200 GT => :1
		TTL k => :200
		PERSIST k => :1
		PERSIST k => :0
		EXPIREAT k 4102444800 => :1
		EXPIRETIME k => :4102444800
		GETEX k PERSIST => "w"
		TTL k => :-1
		SET k x => +OK
		EXPIRE k -1 => :1
		EXISTS k => :0
		EXPIRE k 1 => :0
		SET k v PXAT 1 => +OK
		EXISTS k => :0`)
}

func TestHashes(t *testing.T) { eachWay(t, testHashes) }

func testHashes(t *testing.T, d *Server) {
	c := dial(t, d)
	story(t, c, `
		HSET h a 1 b 2 a 3 => :2
		HGET h a => "3"
		HMGET h a x b => *["3" nil "2"]
		HGETALL h => *["a" "3" "b" "2"]
		HINCRBY h b 40 => :42
		HINCRBY h c 1 => :1
		HEXISTS h c => :1
		HLEN h => :3
		HSCAN h 0 MATCH [ab] => *["0" *["a" "3" "b" "42"]]
		TYPE h => +hash
		GET h => -WRONGTYPE Operation against a key holding the wrong kind of value
		INCR h => -WRONGTYPE Operation against a key holding the wrong kind of value
		MGET h => *[nil]
		SCAN 0 TYPE hash => *["0" *["h"]]
		SCAN 0 TYPE string => *["0" *[]]
		EXPIRE h 100 => :1
		HSET h d 4 => :1
		TTL h => :100
		HDEL h a b c d e => :4
		EXISTS h => :0
		SET s v => +OK
		HSET s a 1 => -WRONGTYPE Operation against a key holding the wrong kind of value
		HSET h a 1 => :1
		HELLO 4 => -NOPROTO unsupported protocol version
		DEL r => :0
		HRANDFIELD r => nil
		HRANDFIELD r -3 => *[]
		HSET r f v => :1
		HRANDFIELD r => "f"
		HRANDFIELD r 3 => *["f"]
		HRANDFIELD r -3 => *["f" "f" "f"]
		HRANDFIELD r 0 => *[]
		HRANDFIELD r 1 WITHVALUES => *["f" "v"]
		HRANDFIELD r -2000000 => -ERR value is out of range
		HSET r e 1 d 2 c 3 b 4 a 5 => :5
		HRANDFIELD r 6 => *["f" "e" "d" "c" "b" "a"]
		DEL r => :1`)
	if got := c.do("HELLO 3"); !strings.Contains(got, `"proto" :3`) || !strings.HasPrefix(got, "%[") {
		t.Error(got)
	}
	story(t, c, `
		HGETALL h => %["a" "1"]
		GET none => _
		RESET => +RESET
		GET none => nil`)
}

// TestMultiExec checks that the commands between MULTI and EXEC are atomic, and run only if no
// watched key has changed.
func TestMultiExec(t *testing.T) { eachWay(t, testTogether) }

func testTogether(t *testing.T, d *Server) {
	c, other := dial(t, d), dial(t, d)
	story(t, c, `
		MULTI => +OK
		SET k 1 => +QUEUED
		INCR k => +QUEUED
		HGET k f => +QUEUED
		GET k => +QUEUED`)
	story(t, other, `GET k => nil`)
	story(t, c, `
		EXEC => *[+OK :2 -WRONGTYPE Operation against a key holding the wrong kind of value "2"]
		WATCH k => +OK
		GET k => "2"`)
	story(t, other, `SET k 2 => +OK`)
	story(t, c, `
		MULTI => +OK
		SET k 3 => +QUEUED
		EXEC => nil array
		GET k => "2"
		WATCH k => +OK
		MULTI => +OK
		SET k 3 => +QUEUED
		EXEC => *[+OK]
		GET k => "3"
		MULTI => +OK
		MULTI => -ERR MULTI calls can not be nested
		GET => -ERR wrong number of arguments for 'get' command
		EXEC => -EXECABORT Transaction discarded because of previous errors.
		EXEC => -ERR EXEC without MULTI
		MULTI => +OK
		EXEC => *[]
		WATCH k => +OK
		MULTI => +OK
		EXEC => *[]
		MULTI => +OK
		UNWATCH => +QUEUED
		EXEC => *[+OK]
		DEL k => :1
		MULTI => +OK
		SET k 1 => +QUEUED
		DBSIZE => +QUEUED
		CLIENT GETNAME => +QUEUED
		CLIENT KILL => +QUEUED
		SCAN 0 => +QUEUED
		GET k => +QUEUED
		EXEC => *[+OK :1 nil -ERR unknown subcommand 'KILL'. Try CLIENT HELP. *["0" *["k"]] "1"]
		MULTI => +OK
		FLUSHALL => -ERR 'flushall' is not allowed inside a transaction
		EXEC => -EXECABORT Transaction discarded because of previous errors.`)
}

// TestRenameAndCopy checks that the destination key receives the same value and expiry.
func TestRenameAndCopy(t *testing.T) { eachWay(t, testMoves) }

func testMoves(t *testing.T, d *Server) {
	c := dial(t, d)
	story(t, c, `
		SET a 1 EX 100 => +OK
		COPY a b => :1
		TTL b => :100
		HSET h f v => :1
		COPY h b => :0
		COPY h b DB 0 REPLACE => :1
		HGETALL b => *["f" "v"]
		TTL b => :-1
		COPY x b REPLACE => :0
		COPY a a => -ERR source and destination objects are the same
		COPY a c DB 32 => -ERR DB index is out of range
		MEMORY USAGE a => :2
		MEMORY USAGE x => nil
		RENAME x y => -ERR no such key
		RENAME a a => +OK`)
	if d.o.Node == nil {
		story(t, c, `RENAME a b => -`+formatError(frontend.ErrSeveralKeys))
		return
	}
	story(t, c, `
		RENAMENX a b => :0
		RENAME a b => +OK
		RENAMENX b c => :1
		TTL c => :100
		MGET a b c => *[nil nil "1"]`)
}

// TestCountersAreExact checks that each increment of many concurrent clients counts exactly once.
func TestCountersAreExact(t *testing.T) { eachWay(t, testCounters) }

func testCounters(t *testing.T, d *Server) {
	const clients, rounds, pipelined = 8, 20, 25
	var wg sync.WaitGroup
	for range clients {
		c := dial(t, d)
		wg.Go(func() {
			for range rounds {
				c.Send(strings.Repeat("INCR n\r\nGET n\r\n", pipelined) + "APPEND s x\r\n")
				for range pipelined {
					sum, got := c.reply(), c.reply()
					if want := `"` + strings.TrimPrefix(sum, ":") + `"`; got != want && d.o.Node != nil {
						// On a standalone node, no other command intervenes.
						t.Errorf("%s follows %s", got, sum)
					}
				}
				c.reply()
			}
		})
	}
	wg.Wait()
	story(t, dial(t, d), fmt.Sprintf("STRLEN s => :%d", clients*rounds))
	if got, want := dial(t, d).do("GET n"), fmt.Sprintf("%q", strconv.Itoa(clients*rounds*pipelined)); got != want {
		t.Errorf("%s, want %s", got, want)
	}
}

// TestScanSeesEveryKeyOnce scans in several steps, and with a pattern.
func TestScanSeesEveryKeyOnce(t *testing.T) {
	c := dial(t, serve(t, Options{}))
	const keys = 500
	for i := range keys {
		c.Send(fmt.Sprintf("SET key:%d v\r\n", i))
	}
	for range keys {
		c.reply()
	}
	for pattern, want := range map[string]int{"*": keys, "key:1*": 111, "*9": 50, "none*": 0} {
		seen, cursor := map[string]bool{}, "0"
		for {
			got := c.do("SCAN " + cursor + " COUNT 7 MATCH " + pattern)
			at, list, _ := strings.Cut(strings.TrimPrefix(got, "*["), " ")
			cursor = strings.Trim(at, `"`)
			for _, key := range strings.Fields(strings.Trim(list, "*[]")) {
				if seen[key] {
					t.Errorf("%s comes twice", key)
				}
				seen[key] = true
			}
			if cursor == "0" || t.Failed() {
				break
			}
		}
		if len(seen) != want {
			t.Errorf("%s: %d keys, want %d", pattern, len(seen), want)
		}
	}
	story(t, c, `
		SCAN 12345 => -ERR unknown cursor: restart the scan with cursor 0
		SCAN x => -ERR invalid cursor
		FLUSHALL => -ERR FLUSHALL is disabled: start the node with --redis-flush to allow it`)
}

// TestFlush deletes more keys than fit into one batch.
func TestFlush(t *testing.T) {
	c := dial(t, serve(t, Options{Flush: true}))
	for i := range 3 {
		c.Send("MSET" + strings.Repeat(" x", 0))
		for j := range 700 {
			c.Send(fmt.Sprintf(" %d-%d v", i, j))
		}
		c.Send("\r\n")
		if got := c.reply(); got != "+OK" {
			t.Fatal(got)
		}
	}
	story(t, c, `
		DBSIZE => :2100
		FLUSHALL => +OK
		DBSIZE => :0`)
}

// TestPassword checks that an unauthenticated client cannot access data and has tight input limits.
func TestPassword(t *testing.T) {
	d := serve(t, Options{Password: "0123456789abcdef"})
	story(t, dial(t, d), `
		GET k => -NOAUTH Authentication required.
		PING => -NOAUTH Authentication required.
		AUTH guess => -WRONGPASS invalid username-password pair or user is disabled.
		AUTH root 0123456789abcdef => -WRONGPASS invalid username-password pair or user is disabled.
		AUTH default 0123456789abcdef => +OK
		PING => +PONG
		RESET => +RESET
		PING => -NOAUTH Authentication required.`)
	c := dial(t, d)
	if got := c.do("HELLO 3 AUTH default 0123456789abcdef SETNAME app"); !strings.HasPrefix(got, "%[") {
		t.Error(got)
	}
	story(t, c, `CLIENT GETNAME => "app"`)
	c = dial(t, d)
	c.Send("*1000000\r\n")
	if got := c.reply(); got != "-ERR Protocol error: unauthenticated multibulk length" || c.reply() != "EOF" {
		t.Error(got)
	}
}

// TestBadInputClosesConnection also checks that the client receives the reason, unless it has sent
// HTTP.
func TestBadInputClosesConnection(t *testing.T) {
	d := serve(t, Options{})
	for in, want := range map[string]string{
		"*3000000000\r\n":                                   "-ERR Protocol error: invalid multibulk length",
		"*2\r\n$3\r\nGET\r\n$600000000\r\n":                 "-ERR Protocol error: invalid bulk length",
		"SET k \"v\r\n":                                     "-ERR Protocol error: unbalanced quotes in request",
		"POST / HTTP/1.1\r\nHost: x\r\n\r\nSET stray v\r\n": "EOF",
		"GET / HTTP/1.1\r\nHost: x\r\n\r\n":                 "EOF",
	} {
		c := dial(t, d)
		c.Send(in)
		if got := c.reply(); !strings.Contains(got, want) && !strings.Contains(got, "reset") {
			t.Errorf("%q: %s, want %s", in, got, want)
		}
		if got := c.reply(); !strings.Contains(got, "EOF") && !strings.Contains(got, "reset") {
			t.Errorf("%q: the connection goes on: %s", in, got)
		}
	}
	story(t, dial(t, d), `GET stray => nil`)
}

// TestStalledClientDoesNotBlockOthers covers clients that send a partial command or read no
// replies. They must not delay other clients or the closing of the server.
func TestStalledClientDoesNotBlockOthers(t *testing.T) {
	testform.Slow(t)
	d := serve(t, Options{})
	half, slow, c := dial(t, d), dial(t, d), dial(t, d)
	half.Send("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5000000\r\nv")
	c.Send("*3\r\n$3\r\nSET\r\n$5\r\nlarge\r\n$4000000\r\n" + strings.Repeat("v", 4_000_000) + "\r\n")
	if got := c.reply(); got != "+OK" {
		t.Fatal(got)
	}
	slow.Send(strings.Repeat("GET large\r\n", 100)) // 400 MB of replies that are never read
	story(t, c, `
		GET k => nil
		MGET`+strings.Repeat(" large", 20)+` => -`+formatError(errTooLarge)+`
		PING => +PONG`)
}

// TestOtherBuckets checks that a non-linearizable bucket rejects only the commands that need
// linearizability.
func TestOtherBuckets(t *testing.T) {
	c := dial(t, serve(t, Options{Bucket: "cache"}))
	refused := "-ERR " + frontend.CommandErrorText(wire.ErrNotLinearizable)
	story(t, c, `
		SET k v EX 100 => +OK
		GET k => "v"
		EXPIRE k 50 => :1
		TTL k => :50
		PERSIST k => :1
		MSET a 1 b 2 => +OK
		MGET a b c => *["1" "2" nil]
		DEL a c => :1
		MULTI => +OK
		SET k w => +QUEUED
		EXPIRE k 100 => +QUEUED
		GET k => +QUEUED
		EXEC => *[+OK :1 "w"]
		SCAN 0 => *["0" *["b" "k"]]
		INCR b => `+refused+`
		APPEND b 1 => `+refused+`
		SET b 1 XX => `+refused+`
		WATCH b => `+refused+`
		MULTI => +OK
		INCR b => +QUEUED
		EXEC => *[`+refused+`]
		GET b => "2"`)
}

// TestIdleSessionRetainsNoValues checks that a session does not retain values between commands.
func TestIdleSessionRetainsNoValues(t *testing.T) { eachWay(t, testIdle) }

func testIdle(t *testing.T, d *Server) {
	s := d.open(connOf(t, d)).(*session)
	err := s.ExecuteBatches([]request{{commands["get"], [][]byte{[]byte("get"), []byte("k")}}})
	if err != nil || string(s.Out) != "$-1\r\n" || s.batch.call.Txn != nil || s.batch.reqs != nil {
		t.Errorf("%q, and still has %+v", s.Out, s.batch)
	}
}

// TestExecReplyIsBounded covers a small transaction with a very large reply.
func TestExecReplyIsBounded(t *testing.T) {
	d := serve(t, Options{})
	s := d.open(connOf(t, d)).(*session)
	s.Out = make([]byte, resp.MaxBytes+1)
	s.fillIn([]request{{command: commands["command"], args: [][]byte{[]byte("command")}}}, []int{len(s.Out)})
	if said := string(s.Out[resp.MaxBytes+1:]); said != "-"+formatError(errTooLarge)+"\r\n" {
		t.Errorf("%.100q", said)
	}
}

// TestSlowClientsAreDisconnected checks that a client may be idle between commands, but not within
// a command or before authentication.
func TestSlowClientsAreDisconnected(t *testing.T) {
	begin := func(password string) (*Server, *terminal) {
		d := New(Options{Password: password, Logger: slog.New(slog.DiscardHandler)})
		here, there := net.Pipe()
		d.Admit(there)
		return d, &terminal{storetest.Talk(t, here)}
	}
	const late = "-ERR timed out reading the command"
	synctest.Test(t, func(t *testing.T) {
		d, c := begin("")
		time.Sleep(24 * time.Hour)
		story(t, c, `CLIENT GETNAME => nil`)
		for range 10 { // a command is always incomplete, but never for long
			c.Send("CLIENT GET")
			time.Sleep(tcp.CommandTimeout / 2)
			c.Send("NAME\r\nCLIENT GET")
			if got := c.reply(); got != "nil" {
				t.Fatal(got)
			}
			time.Sleep(tcp.CommandTimeout / 2)
			story(t, c, `NAME => nil`)
		}
		c.Send("GE")
		began := time.Now()
		if got := c.reply(); got != late || time.Since(began) != tcp.CommandTimeout {
			t.Errorf("%s after %v", got, time.Since(began))
		}
		d.Server.Close()
	})
	synctest.Test(t, func(t *testing.T) {
		d, c := begin("0123456789abcdef")
		began := time.Now()
		for range 5 {
			time.Sleep(tcp.CommandTimeout / 10)
			story(t, c, `PING => -NOAUTH Authentication required.`)
		}
		if got := c.reply(); got != late || time.Since(began) != tcp.CommandTimeout {
			t.Errorf("%s after %v", got, time.Since(began))
		}
		d.Server.Close()
	})
	synctest.Test(t, func(t *testing.T) { // replies that are never read
		d, c := begin("")
		c.Send("CLIENT GETNAME\r\n")
		time.Sleep(tcp.ReplyTimeout)
		synctest.Wait()
		if got := c.reply(); got != "EOF" {
			t.Error(got)
		}
		d.Server.Close()
	})
}

// TestCertificates checks that the front end of a cluster admits clients with a certificate of that
// cluster.
func TestCertificates(t *testing.T) {
	dir := t.TempDir()
	_, err := netquic.CreateAuthority(dir)
	if err := errors.Join(err, netquic.IssueClient(dir, "app")); err != nil {
		t.Fatal(err)
	}
	node, err := netquic.LoadCluster(dir, "n1")
	if err != nil {
		t.Fatal(err)
	}
	pem, err := os.ReadFile(filepath.Join(dir, netquic.AuthorityCertFile))
	if err != nil {
		t.Fatal(err)
	}
	app, err := tls.LoadX509KeyPair(filepath.Join(dir, "app.pem"), filepath.Join(dir, "app.key"))
	if err != nil {
		t.Fatal(err)
	}
	d := serve(t, Options{TLS: node.HTTPS(true)})
	trusted := x509.NewCertPool()
	trusted.AppendCertsFromPEM(pem)
	exchange := func(certs ...tls.Certificate) string {
		conn, err := tls.Dial("tcp", d.Addr(), &tls.Config{RootCAs: trusted, ServerName: "kvd",
			Certificates: certs})
		if err != nil {
			return err.Error()
		}
		defer conn.Close()
		_, _ = io.WriteString(conn, "PING\r\n")
		return (&terminal{storetest.Talk(t, conn)}).reply()
	}
	if got := exchange(app); got != "+PONG" {
		t.Error(got)
	}
	if got := exchange(); !strings.Contains(got, "certificate required") {
		t.Errorf("without a certificate: %s", got)
	}
}

// TestLargeValuesInAPipeline checks that a pipeline that is too large for one batch is split into
// several.
func TestLargeValuesInAPipeline(t *testing.T) {
	testform.Slow(t)
	c := dial(t, serve(t, Options{}))
	const times = 10
	var copies strings.Builder
	for i := range times {
		fmt.Fprintf(&copies, "EXPIRE k 100\r\nCOPY k k%d\r\n", i)
	}
	c.Send("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8000000\r\n" + strings.Repeat("v", 8_000_000) + "\r\n" +
		strings.Repeat("EXPIRE k 100\r\nPERSIST k\r\n", times) + "MULTI\r\n" +
		copies.String() + "EXEC\r\n")
	got := []string{c.reply()}
	for range 2 * times {
		got = append(got, c.reply())
	}
	if want := "[+OK" + strings.Repeat(" :1", 2*times) + "]"; fmt.Sprint(got) != want {
		t.Errorf("%v, want %s", got, want)
	}
	for range 1 + 2*times {
		c.reply()
	}
	if got := c.reply(); !strings.HasPrefix(got, "-ERR") { // too large for one transaction
		t.Error(got)
	}
	story(t, c, `TTL k => :-1`)
}

// TestMultiKeyReadsAreAtomic checks that no client sees a partly applied MSET.
func TestMultiKeyReadsAreAtomic(t *testing.T) {
	d := serve(t, Options{})
	writer, reader := dial(t, d), dial(t, d)
	var wg sync.WaitGroup
	wg.Go(func() {
		for i := range 500 {
			writer.do(fmt.Sprintf("MSET a %d b %d", i, i))
		}
	})
	for range 500 {
		if got := strings.Fields(strings.Trim(reader.do("MGET a b"), "*[]")); got[0] != got[1] {
			t.Fatalf("a is %s, b is %s", got[0], got[1])
		}
	}
	wg.Wait()
}

// faultyStore panics when it is read.
type faultyStore struct{ frontend.Store }

func (faultyStore) Get(context.Context, []byte, client.ReadOptions) (client.Values, error) {
	panic("a fault")
}

// TestPanicClosesOneConnection checks that a panic closes one connection and does not crash the node.
func TestPanicClosesOneConnection(t *testing.T) {
	d := New(Options{Store: faultyStore{}, Logger: slog.New(slog.DiscardHandler)})
	begin := func() *terminal {
		here, there := net.Pipe()
		d.Admit(there)
		return &terminal{storetest.Talk(t, here)}
	}
	if got := begin().do("GET k"); got != "EOF" {
		t.Error(got)
	}
	c := begin()
	story(t, c, `CLIENT GETNAME => nil`)
	_ = c.Close()
	d.Server.Close()
}
