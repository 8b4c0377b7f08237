package memcached

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// eachWay runs test on both the standalone code path, which uses native transactions, and the
// cluster code path, which reads and then writes conditionally.
func eachWay(t *testing.T, test func(t *testing.T, d *Server)) {
	t.Run("standalone", func(t *testing.T) { test(t, serve(t, Options{}, false)) })
	t.Run("cluster", func(t *testing.T) { test(t, serve(t, Options{}, true)) })
}

// byPartition lists the keys of a standalone node in the order of a cluster.
type byPartition struct{ frontend.Store }

func (s byPartition) ScanValues(ctx context.Context, lower, upper []byte, limit int, o client.ReadOptions,
	fn func(key []byte, v client.Values) error) error {
	var keys [][]byte
	err := s.Store.ScanValues(ctx, lower, upper, 0, o, func(key []byte, _ client.Values) error {
		keys = append(keys, bytes.Clone(key))
		return nil
	})
	slices.SortStableFunc(keys, func(a, b []byte) int {
		return cmp.Compare(ring.PartitionOf(a), ring.PartitionOf(b))
	})
	for i := 0; i < len(keys) && (limit == 0 || i < limit) && err == nil; i++ {
		err = fn(keys[i], client.Values{All: [][]byte{nil}})
	}
	return err
}

// serve starts a front end on a standalone node.
func serve(t testing.TB, o Options, asCluster bool) *Server {
	t.Helper()
	node := storetest.Node(t)
	o.Store, o.Logger = frontend.Standalone(node), slog.New(slog.DiscardHandler)
	if o.Node = node; asCluster {
		o.Node, o.Store = nil, byPartition{o.Store}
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

// reply returns the next reply, formatted on one line.
func (c *terminal) reply() string {
	var all []string
	for {
		line, err := c.In.ReadString('\n')
		if err != nil {
			return strings.Join(append(all, err.Error()), " | ")
		}
		all = append(all, strings.TrimSuffix(line, "\r\n"))
		words := strings.Fields(line)
		if len(words) > 1 && words[0] == "VA" {
			n, _ := strconv.Atoi(words[1])
			b := make([]byte, n+2)
			if _, err := io.ReadFull(c.In, b); err != nil {
				return err.Error()
			}
			return all[0] + " | " + string(b[:n])
		}
		if len(words) == 0 || words[0] != "VALUE" && words[0] != "STAT" {
			return strings.Join(all, " | ")
		}
		if words[0] == "VALUE" {
			n, _ := strconv.Atoi(words[3])
			b := make([]byte, n+2)
			if _, err := io.ReadFull(c.In, b); err != nil {
				return err.Error()
			}
			all = append(all, string(b[:n]))
		}
	}
}

// story runs a script with one "command => reply" per line, and checks each reply. In a command, |
// ends a line. A command without a reply is checked through the next one.
func story(t *testing.T, c *terminal, lines string) {
	t.Helper()
	for line := range strings.SplitSeq(strings.TrimSpace(lines), "\n") {
		command, want, hasResponse := strings.Cut(strings.TrimSpace(line), " => ")
		c.Send(strings.ReplaceAll(command, "|", "\r\n") + "\r\n")
		if !hasResponse {
			continue
		}
		if got := c.reply(); got != want {
			t.Errorf("%s\n  is %s\nwant %s", command, got, want)
		}
	}
}

func TestCommands(t *testing.T) { eachWay(t, testCommands) }

func testCommands(t *testing.T, d *Server) {
	c := dial(t, d)
	story(t, c, `
		get k => END
		set k 7 0 3|one => STORED
		get k => VALUE k 7 3 | one | END
		get x k y k => VALUE k 7 3 | one | VALUE k 7 3 | one | END
		add k 0 0 1|x => NOT_STORED
		add l 0 0 0| => STORED
		get l => VALUE l 0 0 |  | END
		replace l 1 0 3|two => STORED
		replace m 1 0 3|two => NOT_STORED
		append k 0 0 1|! => STORED
		prepend k 0 0 1|! => STORED
		append m 0 0 1|! => NOT_STORED
		get k => VALUE k 7 5 | !one! | END
		delete k => DELETED
		delete k 0 => NOT_FOUND
		delete l 5 => CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]
		set n 2 0 2|18 => STORED
		incr n 2 => 20
		decr n 11 => 9
		get n => VALUE n 2 1 | 9 | END
		decr n 10 => 0
		incr n 18446744073709551615 => 18446744073709551615
		incr n 2 => 1
		incr n x => CLIENT_ERROR invalid numeric delta argument
		incr n -1 => CLIENT_ERROR invalid numeric delta argument
		incr l 1 => CLIENT_ERROR cannot increment or decrement non-numeric value
		incr none 1 => NOT_FOUND
		set q 0 0 1 noreply|1
		add q 0 0 1 noreply|2
		incr q 5 noreply
		incr l 5 noreply
		delete n noreply
		touch l 0 noreply
		get q n => VALUE q 0 1 | 6 | END
		verbosity 1 => OK
		verbosity => ERROR
		verbosity noreply
		delete noreply => NOT_FOUND
		quit now => ERROR
		version => VERSION 1.6.18
		version ignored => VERSION 1.6.18
		nonsense => ERROR
		GET q => ERROR
		get => ERROR
		incr q => ERROR
		flush_all => CLIENT_ERROR flush_all not allowed
		stats items => END
		stats nothing => ERROR`)
	if got := c.do("stats"); !strings.Contains(got, "STAT curr_connections 1 |") || !strings.HasSuffix(got, "END") {
		t.Error(got)
	}
	story(t, c, `quit => EOF`)
}

func (c *terminal) do(line string) string {
	c.Send(line + "\r\n")
	return c.reply()
}

func TestExpiry(t *testing.T) { eachWay(t, testExpiry) }

func testExpiry(t *testing.T, d *Server) {
	c := dial(t, d)
	story(t, c, fmt.Sprintf(`
		set past 0 -1 1|x => STORED
		get past => END
		set k 3 100 1|x => STORED
		touch k 200 => TOUCHED
		touch none 200 => NOT_FOUND
		touch k soon => CLIENT_ERROR invalid exptime argument
		gat 300 k none => VALUE k 3 1 | x | END
		set at 0 %d 1|x => STORED
		get at => VALUE at 0 1 | x | END
		set at 0 2592001 1|x => STORED
		get at => END
		gat -1 k => VALUE k 3 1 | x | END
		get k => END`, time.Now().Add(time.Hour).Unix()))
	const now = 1_800_000_000_000
	for lifetime, want := range map[int64]int64{0: 0, -5: now, 1: now + 1000, 2592000: now + 2592000_000,
		2592001: 2592001_000, 1 << 62: 1 << 53} {
		if got := endAt(expiryOf(lifetime), now); got != want && (lifetime != 1<<62 || got < now) {
			t.Errorf("%d ends at %d, want %d", lifetime, got, want)
		}
	}
}

// numberOf returns the CAS value in the reply to a command.
func numberOf(c *terminal, command string) string {
	got := c.do(command)
	words := strings.Fields(strings.Split(got, " | ")[0])
	if len(words) != 5 {
		c.T.Errorf("%s is %s", command, got)
		return "0"
	}
	return words[4]
}

// TestCas checks that a value is replaced only if it is the version that the client has seen.
func TestCas(t *testing.T) { eachWay(t, testCas) }

func testCas(t *testing.T, d *Server) {
	c := dial(t, d)
	story(t, c, `
		cas k 0 0 1 1|a => NOT_FOUND
		set k 5 0 1|a => STORED`)
	first := numberOf(c, "gets k")
	story(t, c, `
		cas k 6 0 1 `+first+`|b => STORED
		cas k 6 0 1 `+first+`|c => EXISTS
		get k => VALUE k 6 1 | b | END`)
	story(t, c, `
		cas k 6 0 1 `+numberOf(c, "gats 100 k")+`|a => STORED
		cas k 6 0 1 `+first+`|c => EXISTS
		cas k 6 0 1 x|c => CLIENT_ERROR bad command line format
		get k => VALUE k 6 1 | a | END`)
	// A value that was written in the same pipeline also has a CAS value.
	c.Send("set k 0 0 1\r\nz\r\ngets k\r\nset k 0 0 1\r\ny\r\n")
	c.reply()
	words := strings.Fields(c.reply())
	c.reply()
	story(t, c, `cas k 0 0 1 `+words[4]+`|x => EXISTS`)
	if now := numberOf(c, "gets k"); len(now) > 18 || now == words[4] {
		t.Errorf("%s after %s", now, words[4])
	}
}

// TestConcurrentIncrAndCasAreExact runs concurrent increments, with counters and with cas.
func TestConcurrentIncrAndCasAreExact(t *testing.T) { eachWay(t, testCounters) }

func testCounters(t *testing.T, d *Server) {
	const clients, rounds = 8, 25
	story(t, dial(t, d), `
		set n 0 0 1|0 => STORED
		set c 0 0 1|0 => STORED`)
	var wg sync.WaitGroup
	for range clients {
		c := dial(t, d)
		wg.Go(func() {
			for range rounds {
				c.Send(strings.Repeat("incr n 1\r\n", 4))
				for range 4 {
					c.reply()
				}
				for got := ""; got != "STORED"; {
					words := strings.Fields(c.do("gets c"))
					n, _ := strconv.Atoi(words[6])
					next := strconv.Itoa(n + 1)
					got = c.do(fmt.Sprintf("cas c 0 0 %d %s\r\n%s", len(next), words[4], next))
					if got != "STORED" && got != "EXISTS" {
						t.Error(got)
						return
					}
				}
			}
		})
	}
	wg.Wait()
	story(t, dial(t, d), fmt.Sprintf(`
		get n => VALUE n 0 3 | %d | END
		get c => VALUE c 0 3 | %d | END`, clients*rounds*4, clients*rounds))
}

// TestManyLargeValues checks that the values of many keys are sent in parts.
func TestManyLargeValues(t *testing.T) {
	testform.Slow(t)
	eachWay(t, testManyLarge)
}

func testManyLarge(t *testing.T, d *Server) {
	c := dial(t, d)
	const size, keys = 3_000_000, 30
	value := strings.Repeat("v", size)
	c.Send(fmt.Sprintf("set large 0 0 %d noreply\r\n%s\r\nget%s\r\nget none\r\n", size, value,
		strings.Repeat(" large", keys)))
	each := fmt.Sprintf("VALUE large 0 %d | %s | ", size, value)
	if got, want := c.reply(), strings.Repeat(each, keys)+"END"; got != want {
		t.Errorf("%d bytes, want %d", len(got), len(want))
	}
	if got := c.reply(); got != "END" {
		t.Error(got)
	}
	// So is what is only touched, about which nothing is said.
	part := value[:size/10]
	for i := range keys {
		c.Send(fmt.Sprintf("set %d 0 0 1 noreply\r\nx\r\nset l%[1]d 0 0 %d noreply\r\n%s\r\n", i, len(part), part))
	}
	command := ""
	for i := range keys {
		command += fmt.Sprintf(" l%d %[1]d", i)
	}
	got := strings.ReplaceAll(c.do("gat 100"+command), part, "")
	if n := strings.Count(got, "VALUE"); n != 2*keys || !strings.HasSuffix(got, "END") {
		t.Errorf("%d values: %.300s", n, got)
	}
	story(t, c, `get 1 => VALUE 1 0 1 | x | END`)
}

// TestOtherClients checks that a value without flags is the same for memcached, Redis and kvd
// clients.
func TestOtherClients(t *testing.T) {
	d := serve(t, Options{}, false)
	c := dial(t, d)
	story(t, c, `
		set plain 0 0 5|hello => STORED
		set flagged 1 0 5|hello => STORED`)
	for key, want := range map[string]string{"plain": "hello", "flagged": "\x00kvd\x00f\x00\x00\x00\x01hello"} {
		v, err := d.o.Store.Get(t.Context(), []byte("atomic/"+key), client.ReadOptions{})
		if err != nil || len(v.All) != 1 || string(v.All[0]) != want {
			t.Errorf("%q, %v, want %q", v.All, err, want)
		}
		if kind, _, s := frontend.TypeOf(v.All[0]); kind != frontend.TextType || string(s) != "hello" {
			t.Errorf("%c %q", kind, s)
		}
	}
	hash := append(frontend.HeadOf(frontend.HashType), "\x01a\x01b"...)
	if _, err := d.o.Store.Put(t.Context(), []byte("atomic/hash"), hash, client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	story(t, c, `
		get plain hash plain => CLIENT_ERROR the key holds a Redis hash, set, sorted set or list
		append hash 0 0 1|x => CLIENT_ERROR the key holds a Redis hash, set, sorted set or list
		add hash 0 0 1|x => NOT_STORED
		set hash 0 0 1|x => STORED
		get hash => VALUE hash 0 1 | x | END`)
}

// TestOtherBuckets checks that a non-linearizable bucket rejects only the commands that need
// linearizability.
func TestOtherBuckets(t *testing.T) {
	c := dial(t, serve(t, Options{Bucket: "cache"}, false))
	refused := "SERVER_ERROR " + frontend.CommandErrorText(wire.ErrNotLinearizable)
	story(t, c, `
		set k 1 100 1|1 => STORED
		get k => VALUE k 1 1 | 1 | END
		touch k 200 => TOUCHED
		incr k 1 => `+refused+`
		add l 0 0 1|1 => `+refused+`
		delete k => DELETED
		get k l => END
		add l 0 0 1 noreply|1
		get l => EOF`) // there is no other way to say that nothing was written
	c = dial(t, serve(t, Options{}, false))
	c.Send("set k 0 0 9000000 noreply\r\n")
	if got := c.reply(); !strings.Contains(got, "EOF") {
		t.Error(got)
	}
}

// TestFlush deletes more keys than fit into one batch.
func TestFlush(t *testing.T) {
	for _, asCluster := range []bool{false, true} {
		t.Run(fmt.Sprint(asCluster), func(t *testing.T) {
			testFlush(t, serve(t, Options{Flush: true}, asCluster))
		})
	}
}

func testFlush(t *testing.T, d *Server) {
	c := dial(t, d)
	const keys = 2100
	for i := range keys {
		c.Send(fmt.Sprintf("set %d 0 0 1 noreply\r\nx\r\n", i))
	}
	if _, err := d.o.Store.Put(t.Context(), []byte("other/k"), nil, client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	story(t, c, `
		get 0 2099 => VALUE 0 0 1 | x | VALUE 2099 0 1 | x | END
		flush_all 10 => CLIENT_ERROR flush_all with a delay is not supported
		flush_all soon => CLIENT_ERROR invalid exptime argument
		flush_all 0 noreply
		get 0 2099 => END
		flush_all => OK`)
	if v, err := d.o.Store.Get(t.Context(), []byte("other/k"), client.ReadOptions{}); err != nil || len(v.All) != 1 {
		t.Errorf("%q, %v: another bucket is empty, too", v.All, err)
	}
	err := d.o.Store.ScanValues(t.Context(), d.prefix, frontend.PrefixEnd(d.prefix), 0, client.ReadOptions{},
		func(key []byte, _ client.Values) error { return fmt.Errorf("%q is left", key) })
	if err != nil {
		t.Error(err)
	}
}

// TestPassword checks that an unauthenticated client cannot access data and has tight input limits.
func TestPassword(t *testing.T) {
	const password = "0123456789abcdef"
	d := serve(t, Options{Password: password}, false)
	story(t, dial(t, d), `
		get k => CLIENT_ERROR unauthenticated
		set k 0 0 5|guess => CLIENT_ERROR authentication failure
		set k 0 0 21|root 0123456789abcdef => CLIENT_ERROR authentication failure
		set k 0 0 24|default `+password+` => STORED
		get k => END`)
	c := dial(t, d)
	c.Send("set k 0 0 2000\r\n")
	if got := c.reply(); got != string(errNoAuth) {
		t.Error(got)
	}
}

// TestBadInput checks that errors match those of memcached. If the rest of the input is ambiguous,
// the connection must close, so that data is never executed as commands.
func TestBadInput(t *testing.T) {
	d := serve(t, Options{}, false)
	const injected = "set stray 0 0 1\r\nx\r\n"
	long := strings.Repeat("k", maxKeyBytes+1)
	for _, c := range []struct{ in, want string }{
		{"set " + long + " 0 0 18\r\n" + injected, "CLIENT_ERROR bad command line format | END"},
		{"\r\n", "ERROR | END"},
		{"get " + long + "\r\n", "CLIENT_ERROR bad command line format | END"},
		{"set k -1 0 18\r\n" + injected, "CLIENT_ERROR bad command line format | END"},
		{"set k 0 x 18\r\n" + injected, "CLIENT_ERROR bad command line format | END"},
		{"set k 0 0 9000000\r\n" + strings.Repeat(injected, 450_000)[:9_000_000] + "\r\n",
			"SERVER_ERROR object too large for cache | END"},
		{"set k 0 0 3\r\nabcde\r\n" + injected, "CLIENT_ERROR bad data chunk | EOF"},
		{"set k 0 0 -1\r\n" + injected, "CLIENT_ERROR bad command line format | EOF"},
		{"set k 0 0\r\n" + injected, "ERROR | EOF"},
		{"set my key 0 0 18\r\n" + injected, "CLIENT_ERROR bad command line format | EOF"},
		{strings.Repeat("a", maxLineBytes+1),
			"CLIENT_ERROR bad command line format: the line is longer than 2048 bytes | EOF"},
		{"GET / HTTP/1.1\r\nHost: x\r\n\r\n" + injected, "EOF"},
		{"POST /x HTTP/1.1\r\nHost: x\r\n\r\n" + injected, "EOF"},
		{"host: x\r\n\r\n" + injected, "EOF"},
		{"\x16\x03\x01\x00" + strings.Repeat("\x00", 20), "EOF"}, // TLS
	} {
		conn := dial(t, d)
		conn.Send(c.in)
		got := conn.reply()
		if strings.HasSuffix(c.want, "| END") {
			conn.Send("get stray\r\n")
		}
		if !strings.Contains(got, "EOF") && !strings.Contains(got, "reset") {
			got += " | " + conn.reply()
		}
		if at := strings.Index(got, "read tcp"); at >= 0 { // reset because of unread input
			got = got[:at] + "EOF"
		}
		if got != c.want {
			t.Errorf("%.60q is %s, want %s", c.in, got, c.want)
		}
	}
	story(t, dial(t, d), `get stray => END`)
}

// TestStalledClientDoesNotBlockOthers covers clients that send a partial command or read no
// replies. They must not delay other clients or the closing of the server.
func TestStalledClientDoesNotBlockOthers(t *testing.T) {
	d := serve(t, Options{}, false)
	half, slow, c := dial(t, d), dial(t, d), dial(t, d)
	half.Send("set k 0 0 5000000\r\nv")
	c.Send("set large 0 0 4000000\r\n" + strings.Repeat("v", 4_000_000) + "\r\n")
	if got := c.reply(); got != "STORED" {
		t.Fatal(got)
	}
	slow.Send(strings.Repeat("get large\r\n", 100)) // 400 MB of replies that are never read
	story(t, c, `
		get k => END
		version => VERSION 1.6.18
		get`+strings.Repeat(" k", maxWords)+
		` => CLIENT_ERROR too many keys in one command: the limit is 16,383`)
}

// TestCommandStopsWhenClientDisconnects checks that a command does not continue once its reply
// cannot be sent.
func TestCommandStopsWhenClientDisconnects(t *testing.T) {
	d := serve(t, Options{}, false)
	var log bytes.Buffer
	broken := New(Options{Store: d.o.Store, Node: d.o.Node, Logger: slog.New(slog.NewTextHandler(&log, nil))})
	c := dial(t, d)
	c.Send("set large 0 0 100000\r\n" + strings.Repeat("v", 100_000) + "\r\n")
	c.reply()
	here, there := net.Pipe()
	broken.Admit(there)
	if _, err := io.WriteString(here, "version\r\ngat 100"+strings.Repeat(" large", 300)+"\r\n"); err != nil {
		t.Fatal(err)
	}
	_ = here.Close()
	for broken.Count() > 0 {
		time.Sleep(time.Millisecond)
	}
	if log.Len() > 0 {
		t.Error(log.String())
	}
}

// TestSlowClientsAreDisconnected checks that a client may be idle between commands, but not within
// one.
func TestSlowClientsAreDisconnected(t *testing.T) {
	begin := func(password string) (*Server, *terminal) {
		d := New(Options{Store: emptyStore{}, Password: password, Logger: slog.New(slog.DiscardHandler)})
		here, there := net.Pipe()
		d.Admit(there)
		return d, &terminal{storetest.Talk(t, here)}
	}
	for _, half := range []string{"ge", "set k 0 0 5\r\nab", "set k 0 0 9000000\r\nab"} {
		synctest.Test(t, func(t *testing.T) {
			d, c := begin("")
			time.Sleep(24 * time.Hour)
			story(t, c, `verbosity 1 => OK`)
			began := time.Now()
			go c.Send(half)
			got := c.reply()
			if got == string(errTooLarge) {
				got = c.reply()
			}
			if got != errTimeout.Error() || time.Since(began) != tcp.CommandTimeout {
				t.Errorf("%s after %v", got, time.Since(began))
			}
			d.Server.Close()
		})
	}
	synctest.Test(t, func(t *testing.T) {
		d, c := begin("0123456789abcdef")
		if got := c.reply(); got != errTimeout.Error() {
			t.Error(got)
		}
		d.Server.Close()
	})
}

// endAt returns the expiry time of a value that is written at now.
func endAt(e frontend.Expiry, now int64) int64 {
	if e.TTL == 0 {
		return e.At
	}
	return now + max(e.TTL, 0)
}
