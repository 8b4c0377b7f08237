package frontendtest

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/localtxn"
)

// heldStore holds the response to a write of the key "slow", the write of "queued" itself, and the
// first transaction that begins with "in-transit".
type heldStore struct {
	frontend.Store
	held    chan struct{} // receives a value for each such write
	release chan struct{}
	hasSent *atomic.Bool // the transaction
}

func (s heldStore) hold(key []byte, name string) {
	if string(key) == "atomic/"+name {
		s.held <- struct{}{}
		<-s.release
	}
}

func (s heldStore) Start(requests []*frontend.Request) {
	for _, r := range requests {
		done := r.Done
		r.Done = func(h localtxn.Held, err error) {
			r.Done = done
			go func() {
				s.hold(r.Op.Key, "slow")
				done(h, err)
			}()
		}
		go func() {
			s.hold(r.Op.Key, "queued")
			s.Store.Start([]*frontend.Request{r})
		}()
	}
}

func (s heldStore) Transact(ctx context.Context, txn client.Txn) (client.TxnResult, error) {
	if len(txn.Writes) > 0 {
		if string(txn.Writes[0].Key) == "atomic/in-transit" && !s.hasSent.Swap(true) {
			s.hold(txn.Writes[0].Key, "in-transit")
			ctx = context.Background() // the node has tested its client before the delay
		}
		defer s.hold(txn.Writes[0].Key, "slow")
	}
	return s.Store.Transact(ctx, txn)
}

// The kernel tells how a connection was closed, so these tests need TCP and the real clock.
func startHeldStore(t *testing.T, over transport) (heldStore, heldServer) {
	o := startLinkedCluster(t, 1)
	if over.tlsVersion != 0 {
		o.TLS = storetest.TLS(t)
		o.TLS.MinVersion = over.tlsVersion
	}
	store := heldStore{o.Store, make(chan struct{}, 1), make(chan struct{}), new(atomic.Bool)}
	o.Store, o.Window = store, frontend.NewWindow(nil, nil)
	taken := 4 * o.Window.Allowance() // all of it
	o.Window.Take(taken)
	return store, heldServer{dialects[over.protocol].serve(t, o), over, o.Window, taken}
}

// transport is how a client talks to the node.
type transport struct {
	protocol   protocol
	tlsVersion uint16 // 0 without TLS
}

var transports = map[string]transport{"TCP": {viaRedis, 0}, "TLS": {viaRedis, tls.VersionTLS13}}

type heldServer struct {
	server
	over   transport
	window *frontend.Window
	taken  int // of window
}

func (s heldServer) dial(t *testing.T) *storetest.Terminal {
	c := storetest.Dial(t, s.Addr())
	if s.over.tlsVersion == 0 {
		return c
	}
	return storetest.Talk(t, tls.Client(c.Conn, &tls.Config{InsecureSkipVerify: true, MaxVersion: s.over.tlsVersion}))
}

func socketOf(c net.Conn) *net.TCPConn {
	if secure, isTLS := c.(*tls.Conn); isTLS {
		c = secure.NetConn()
	}
	return c.(*net.TCPConn)
}

// reset closes a connection as Jedis does.
func reset(c net.Conn) error { return errors.Join(socketOf(c).SetLinger(0), c.Close()) }

// closeWrite is like Close, which over TLS sends an alert first, but lets the test see the replies.
func closeWrite(c net.Conn) (err error) {
	if secure, isTLS := c.(*tls.Conn); isTLS {
		err = secure.CloseWrite()
	}
	return errors.Join(err, socketOf(c).CloseWrite())
}

// overEachTransport runs the parallel subtests of a case.
func overEachTransport(t *testing.T, name string, test func(t *testing.T, over transport)) {
	for transportName, over := range transports {
		t.Run(name+"/"+transportName, func(t *testing.T) {
			t.Parallel()
			test(t, over)
		})
	}
}

// pad sends more than the receive window holds, so that a close stays in the client's kernel.
func pad(c net.Conn) {
	_ = socketOf(c).SetWriteDeadline(time.Now().Add(200 * time.Millisecond))
	for err := error(nil); err == nil; {
		_, err = io.WriteString(c, "SET more "+strings.Repeat("x", 1000)+"\r\n")
	}
}

// closeWithPadding ends like a TLS library whose alerts are as long as a command.
func closeWithPadding(c net.Conn) error {
	_, err := socketOf(c).Write(append([]byte{23, 3, 3, 0, 200}, make([]byte, 200)...))
	return errors.Join(err, socketOf(c).Close())
}

// timeout is longer than a script takes to send and close, also on a busy machine.
const timeout = time.Second

// giveUp closes the connection of a client whose write is held, and checks that the rest of its
// commands do not replace a newer value of key.
func giveUp(t *testing.T, store heldStore, s heldServer, impatient net.Conn, end func(net.Conn) error) {
	t.Helper()
	time.Sleep(timeout)
	_ = end(impatient)
	other := s.dial(t)
	exchange{"SET key new\r\n", "+OK\r\n"}.run(other)
	close(store.release)
	await(t, "the end of the session", func() bool { return connectedClients(other) == 1 })
	exchange{"GET key\r\n", "$3\r\nnew\r\n"}.run(other)
}

func TestDelayedWriteOfAClientThatHasGivenUpUndoesNothing(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	const old = "SET key old\r\n"
	for name, c := range map[string]struct {
		with, later string // what is sent with the slow write, and while it runs
		isLong      bool
		close       func(net.Conn) error
	}{
		"pipeline":           {with: old, close: net.Conn.Close},
		"reset":              {with: old, close: reset},
		"MSET":               {with: "MSET " + manyPairs(18) + "key old\r\n", close: net.Conn.Close},
		"MULTI":              {with: "MULTI\r\n" + old + "EXEC\r\n", close: net.Conn.Close},
		"QUIT":               {with: old + "QUIT\r\n", close: net.Conn.Close},
		"padded alert":       {with: old, close: closeWithPadding},
		"beyond the window":  {with: old, isLong: true, close: net.Conn.Close},
		"unread in a socket": {later: old, close: net.Conn.Close},
	} {
		overEachTransport(t, name, func(t *testing.T, over transport) {
			store, s := startHeldStore(t, over)
			impatient := s.dial(t)
			exchange{"PING\r\n", "+PONG\r\n"}.run(impatient) // an event loop serves the next commands
			impatient.Send("SET slow v\r\n" + c.with)
			<-store.held
			impatient.Send(c.later)
			if c.isLong {
				pad(impatient.Conn)
			}
			giveUp(t, store, s, impatient.Conn, c.close)
		})
	}
}

// The first write of a pipeline has no earlier reply with which to test its client.
func TestFirstWriteThatHasWaitedIsRefusedAfterAClose(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	store, s := startHeldStore(t, transports["TCP"])
	impatient := s.dial(t)
	impatient.Send("SET queued old\r\n")
	<-store.held
	time.Sleep(timeout)
	_ = closeWrite(impatient.Conn)
	close(store.release)
	if reply, err := io.ReadAll(impatient.In); err != nil || !strings.Contains(string(reply), "closed its") {
		t.Errorf("got %q, %v; want a refusal", reply, err)
	}
	exchange{"GET queued\r\n", "$-1\r\n"}.run(s.dial(t))
}

// The window is free, and the pipeline is only long.
func TestLongPipelineUndoesNothingWithoutABurst(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	store, s := startHeldStore(t, transports["TCP"])
	s.window.Take(-s.taken)
	impatient := s.dial(t)
	impatient.Send("SET slow v\r\n" + strings.Join(series(300, "SET k# v\r\n"), "") + "SET key old\r\n")
	<-store.held
	giveUp(t, store, s, impatient.Conn, net.Conn.Close)
}

func TestStepThatANewerWriteOvertakesUndoesNothing(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	store, s := startHeldStore(t, transports["TCP"])
	s.window.Take(-s.taken)
	impatient := s.dial(t)
	impatient.Send("SET slow v\r\nSET in-transit v\r\nSET key old\r\n" +
		strings.Join(series(200, "SET k# v\r\n"), ""))
	<-store.held
	time.Sleep(timeout)
	store.release <- struct{}{}
	<-store.held
	giveUp(t, store, s, impatient.Conn, net.Conn.Close)
}

// The step begins at once, but that of another connection has just been slow.
func TestEarlyStepOnASlowNodeUndoesNothing(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	store, s := startHeldStore(t, transports["TCP"])
	s.window.Take(-s.taken)
	earlier, impatient := s.dial(t), s.dial(t)
	exchange{"SET first v\r\n", "+OK\r\n"}.run(impatient)
	earlier.Send("SET slow v\r\n")
	<-store.held
	time.Sleep(timeout)
	store.release <- struct{}{}
	exchange{reply: "+OK\r\n"}.expect(earlier)
	_ = earlier.Conn.Close()

	impatient.Send("SET first v\r\nSET in-transit v\r\nSET key old\r\n" +
		strings.Join(series(200, "SET k# v\r\n"), ""))
	<-store.held
	giveUp(t, store, s, impatient.Conn, net.Conn.Close)
}

// The node keeps the end of a reply for its test only while it has further commands to execute.
func TestPostponedClientGetsItsWholeReplyBeforeItSendsMore(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for name, c := range map[string]struct{ later, rest string }{
		"nothing":           {"", "PING\r\n"},
		"part of a command": {"PI", "NG\r\n"},
		"an empty line":     {"\r\n", "PING\r\n"},
	} {
		overEachTransport(t, name, func(t *testing.T, over transport) {
			store, s := startHeldStore(t, over)
			waiting := s.dial(t)
			waiting.Send("SET slow v\r\nSET a 1\r\n")
			<-store.held
			waiting.Send(c.later)
			time.Sleep(timeout)
			close(store.release)
			exchange{reply: "+OK\r\n+OK\r\n"}.expect(waiting)
			exchange{c.rest, "+PONG\r\n"}.run(waiting)
		})
	}
}

func TestScriptThatHalfClosesLateLosesNoWrite(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	overEachTransport(t, "reads on", func(t *testing.T, over transport) {
		store, s := startHeldStore(t, over)
		script := s.dial(t)
		script.Send("SET slow v\r\n" + strings.Join(series(600, "SET k# v\r\n"), ""))
		<-store.held
		time.Sleep(timeout)
		_ = closeWrite(script.Conn)
		close(store.release)
		if got, err := io.ReadAll(script.In); err != nil || string(got) != strings.Repeat("+OK\r\n", 601) {
			t.Errorf("got %.200q, %v", got, err)
		}
	})
}

// The last command has a reply, but the writes before it leave the node nothing to test with.
func TestNoreplyWritesOfAHalfClosedScriptRun(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	store, s := startHeldStore(t, transport{protocol: viaMemcached})
	script := s.dial(t)
	script.Send("set slow 0 0 1 noreply\r\nv\r\nset a 0 0 1 noreply\r\n1\r\nget a\r\n")
	<-store.held
	time.Sleep(timeout)
	_ = closeWrite(script.Conn)
	close(store.release)
	exchange{reply: "VALUE a 0 1\r\n1\r\nEND\r\n"}.expect(script)
}

// The quiet writes are more than one batch, so the node finds the no-op only after the half-close.
func TestQuietLoadOfAHalfClosedScriptRunsToItsEnd(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	store, s := startHeldStore(t, transport{protocol: viaMemcached})
	script := s.dial(t)
	script.Send("ms slow 1 q\r\nv\r\n" + strings.Join(series(500, "ms k# 1 q\r\nv\r\n"), "") + "mn\r\n")
	<-store.held
	time.Sleep(timeout)
	_ = closeWrite(script.Conn)
	close(store.release)
	exchange{reply: "MN\r\n"}.expect(script)
}

// The get misses, so it has no reply by which the node could test whether the script still reads.
func TestQuietGetDoesNotEndAQuietLoad(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	store, s := startHeldStore(t, transport{protocol: viaMemcached})
	script := s.dial(t)
	script.Send("mg missing v q\r\nms slow 1 q\r\nv\r\n")
	<-store.held
	script.Send("ms last 1 q\r\nv\r\nmn\r\n")
	time.Sleep(timeout)
	_ = closeWrite(script.Conn)
	close(store.release)
	exchange{reply: "MN\r\n"}.expect(script)
}

func TestAwaitedWriteBehindAnUnawaitedOneUndoesNothing(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for name, c := range map[string]struct{ unawaited, awaited string }{
		"noreply": {"set slow 0 0 1 noreply\r\nv\r\n", "set key 0 0 3\r\nold\r\n"},
		"quiet":   {"ms slow 1 q\r\nv\r\n", "ms key 3\r\nold\r\nmn\r\n"},
	} {
		t.Run(name, func(t *testing.T) {
			store, s := startHeldStore(t, transport{protocol: viaMemcached})
			impatient := s.dial(t)
			impatient.Send(c.unawaited)
			<-store.held
			impatient.Send(c.awaited)
			time.Sleep(timeout)
			_ = impatient.Conn.Close()

			other := s.dial(t)
			exchange{"set key 0 0 3\r\nnew\r\n", "STORED\r\n"}.run(other)
			close(store.release)
			await(t, "the end of the session", func() bool { return openConnections(other) == 1 })
			exchange{"get key\r\n", "VALUE key 0 3\r\nnew\r\n"}.run(other)
		})
	}
}

func connectedClients(c *storetest.Terminal) (n int) {
	c.Send("INFO clients\r\nPING\r\n")
	for {
		line, err := c.In.ReadString('\n')
		if err != nil || line == "+PONG\r\n" {
			return n
		}
		_, _ = fmt.Sscanf(line, "connected_clients:%d", &n)
	}
}

func openConnections(c *storetest.Terminal) (n int) {
	c.Send("stats\r\n")
	for {
		line, err := c.In.ReadString('\n')
		if err != nil || line == "END\r\n" {
			return n
		}
		_, _ = fmt.Sscanf(line, "STAT curr_connections %d", &n)
	}
}

func manyPairs(n int) (pairs string) {
	for i := range n {
		pairs += fmt.Sprintf("k%d v ", i)
	}
	return pairs
}

// In a burst all of these pipelines are postponed, and each client has half-closed at once.
func TestBurstOfScriptsLosesNoWrite(t *testing.T) {
	testform.Slow(t)
	overEachTransport(t, "half-close", func(t *testing.T, over transport) {
		_, s := startHeldStore(t, over)
		b := redisPipeline("SET # v", "+OK", 100)
		var scripts []*storetest.Terminal
		for i := range 20 {
			scripts = append(scripts, s.dial(t))
			scripts[i].Send(b.request(i))
			_ = closeWrite(scripts[i].Conn)
		}

		for _, script := range scripts {
			exchange{reply: strings.Repeat("+OK\r\n", b.keys)}.expect(script)
		}
	})
}

func TestTimeoutOfAMemcachedClientIsRecognized(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for _, version := range []uint16{0, tls.VersionTLS12, tls.VersionTLS13} {
		t.Run(tls.VersionName(version), func(t *testing.T) {
			t.Parallel()
			store, s := startHeldStore(t, transport{viaMemcached, version})
			impatient := s.dial(t)
			impatient.Send("set slow 0 0 1\r\nv\r\nset key 0 0 3\r\nold\r\n")
			<-store.held
			time.Sleep(timeout)
			_ = impatient.Conn.Close()

			other := s.dial(t)
			exchange{"set key 0 0 3\r\nnew\r\n", "STORED\r\n"}.run(other)
			close(store.release)
			await(t, "the end of the session", func() bool { return openConnections(other) == 1 })
			exchange{"get key\r\n", "VALUE key 0 3\r\nnew\r\n"}.run(other)
		})
	}
}

// A script such as "printf ... > /dev/tcp/..." never waits for a reply, so it has not timed out.
func TestScriptThatSendsAndClosesLosesNoDelayedWrite(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for name, c := range map[string]struct {
		close func(net.Conn) error
		last  string
	}{
		"closes":      {net.Conn.Close, ""},
		"half-closes": {closeWrite, ""},
		"resets":      {reset, ""},
		"quits":       {net.Conn.Close, "QUIT\r\n"},
	} {
		overEachTransport(t, name, func(t *testing.T, over transport) {
			store, s := startHeldStore(t, over)
			script, other := s.dial(t), s.dial(t)
			exchange{"PING\r\n", "+PONG\r\n"}.run(script)
			sent := time.Now()
			script.Send("SET slow v\r\nSET a 1\r\nSET b 1\r\nMSET c 1 last 1\r\n" + c.last)
			_ = c.close(script.Conn)
			if time.Since(sent) > 200*time.Millisecond {
				close(store.release)
				t.Skip("the machine has delayed the script until it looks like a timeout")
			}
			<-store.held
			time.Sleep(timeout)
			close(store.release)
			await(t, "the writes", func() bool {
				other.Send("EXISTS a b c last\r\n")
				reply, _ := other.In.ReadString('\n')
				return reply == ":4\r\n"
			})
		})
	}
}
