package frontendtest

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

// heldStore holds the writes of the keys that begin with "slow".
type heldStore struct {
	frontend.Store
	held    chan struct{} // receives a value for each such write
	release chan struct{}
}

func (s heldStore) hold(key []byte) {
	if strings.HasPrefix(string(key), "atomic/slow") {
		s.held <- struct{}{}
		<-s.release
	}
}

func (s heldStore) Start(requests []*frontend.Request) {
	for _, r := range requests {
		go func() {
			s.hold(r.Op.Key)
			s.Store.Start([]*frontend.Request{r})
		}()
	}
}

func (s heldStore) Put(ctx context.Context, key, value []byte, o client.WriteOptions) (client.Written, error) {
	s.hold(key)
	return s.Store.Put(ctx, key, value, o)
}

// The kernel tells how a connection was closed, so these tests need TCP and the real clock.
func startHeldStore(t *testing.T, over transport) (heldStore, heldServer) {
	o := startLinkedCluster(t, 1)
	if over.tlsVersion != 0 {
		o.TLS = storetest.TLS(t)
		o.TLS.MinVersion = over.tlsVersion
	}
	store := heldStore{o.Store, make(chan struct{}, 1), make(chan struct{})}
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

func TestDelayedWriteOfAClientThatHasGivenUpUndoesNothing(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	const pipeline = "SET slow v\r\nSET key old\r\n"
	for name, c := range map[string]struct {
		request string
		resets  bool
	}{
		"pipeline": {pipeline, false},
		"reset":    {pipeline, true},
		"MSET":     {"SET slow v\r\nMSET " + manyPairs(18) + "key old\r\n", false},
	} {
		overEachTransport(t, name, func(t *testing.T, over transport) {
			store, s := startHeldStore(t, over)
			impatient := s.dial(t)
			impatient.Send(c.request)
			<-store.held
			time.Sleep(3 * time.Second)
			if c.resets {
				_ = reset(impatient.Conn)
			} else {
				_ = closeWrite(impatient.Conn)
			}
			other := s.dial(t)
			exchange{"SET key new\r\n", "+OK\r\n"}.run(other)
			close(store.release)
			if c.resets {
				await(t, "the end of the session", func() bool { return connectedClients(other) == 1 })
			} else {
				replies, err := io.ReadAll(impatient.In)
				if err != nil || !strings.Contains(string(replies), "closed its") {
					t.Errorf("got %q, %v; want a refusal", replies, err)
				}
			}
			exchange{"GET key\r\n", "$3\r\nnew\r\n"}.run(other)
		})
	}
}

// The first step of this pipeline fits into the window. The burst begins while it runs.
func TestPipelineThatABurstHasSlowedDownUndoesNothing(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	store, s := startHeldStore(t, transports["TCP"])
	s.window.Take(-s.taken)
	impatient, other := s.dial(t), s.dial(t)
	impatient.Send("SET slow v\r\n" + strings.Join(series(100, "SET k# v\r\n"), "") + "SET key old\r\n")
	<-store.held
	s.window.NoteDelay(t.Context())
	time.Sleep(3 * time.Second)
	_ = closeWrite(impatient.Conn)

	exchange{"SET key new\r\n", "+OK\r\n"}.run(other)
	close(store.release)
	_, _ = io.ReadAll(impatient.In) // until the session has ended
	exchange{"GET key\r\n", "$3\r\nnew\r\n"}.run(other)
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

func pingAndClose(c net.Conn) error {
	_, err := io.WriteString(c, "PING\r\n")
	return errors.Join(err, c.Close())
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
			time.Sleep(3 * time.Second)
			_ = closeWrite(impatient.Conn)

			other := s.dial(t)
			exchange{"set key 0 0 3\r\nnew\r\n", "STORED\r\n"}.run(other)
			close(store.release)
			_, _ = io.ReadAll(impatient.In) // until the session has ended
			exchange{"get key\r\n", "VALUE key 0 3\r\nnew\r\n"}.run(other)
		})
	}
}

// The idiom "(cat commands; sleep 1) | nc" closes the connection without having timed out. The node
// looks at it again only when a timeout would have been possible.
func TestScriptThatSleepsAndClosesLosesNoDelayedWrite(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for name, c := range map[string]struct {
		sleep time.Duration
		close func(net.Conn) error
		last  string
	}{
		"sends more, and closes":  {3 * time.Second, pingAndClose, "PING\r\n"},
		"closes at once":          {0, net.Conn.Close, ""},
		"closes later":            {time.Second, net.Conn.Close, ""},
		"half-closes later":       {time.Second, closeWrite, ""},
		"resets later":            {time.Second, reset, ""},
		"quits, and closes later": {3 * time.Second, net.Conn.Close, "QUIT\r\n"},
	} {
		overEachTransport(t, name, func(t *testing.T, over transport) {
			store, s := startHeldStore(t, over)
			script, other := s.dial(t), s.dial(t)
			script.Send("SET slow v\r\nSET a 1\r\nSET b 1\r\nMSET c 1 last 1\r\n" + c.last)
			sent := time.Now()
			time.Sleep(c.sleep)
			_ = c.close(script.Conn)
			if c.last == "" && time.Since(sent) > 1400*time.Millisecond {
				close(store.release)
				t.Skip("the machine has delayed the script until it looks like a timeout")
			}
			<-store.held
			time.Sleep(2 * time.Second)
			close(store.release)
			await(t, "the writes", func() bool {
				other.Send("EXISTS a b c last\r\n")
				reply, _ := other.In.ReadString('\n')
				return reply == ":4\r\n"
			})
		})
	}
}
