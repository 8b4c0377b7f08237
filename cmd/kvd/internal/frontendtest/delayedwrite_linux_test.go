package frontendtest

import (
	"context"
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
func startHeldStore(t *testing.T) (heldStore, server) {
	o := startLinkedCluster(t, 1)
	store := heldStore{o.Store, make(chan struct{}, 1), make(chan struct{})}
	o.Store, o.Window = store, frontend.NewWindow(nil, nil)
	o.Window.Take(4 * o.Window.Allowance()) // all of it
	return store, dialects[viaRedis].serve(t, o)
}

// reset closes a connection as Jedis does.
func reset(c *net.TCPConn) error { return errors.Join(c.SetLinger(0), c.Close()) }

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
		// The timeout of a command with this many keys restarts at each step.
		"MSET": {"MSET slow v " + manyPairs(18) + "key old\r\n", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			store, s := startHeldStore(t)
			impatient := storetest.Dial(t, s.Addr())
			impatient.Send(c.request)
			<-store.held
			time.Sleep(3 * time.Second)
			if conn := impatient.Conn.(*net.TCPConn); c.resets {
				_ = reset(conn)
			} else {
				_ = conn.CloseWrite() // like Close, but the test sees the refusal
			}
			other := storetest.Dial(t, s.Addr())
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

// The idiom "(cat commands; sleep 1) | nc" closes the connection without having timed out. The node
// looks at it again only when a timeout would have been possible.
func TestScriptThatSleepsAndClosesLosesNoDelayedWrite(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for name, c := range map[string]struct {
		sleep time.Duration
		close func(*net.TCPConn) error
		last  string
	}{
		"closes at once":          {0, (*net.TCPConn).Close, ""},
		"closes later":            {time.Second, (*net.TCPConn).Close, ""},
		"half-closes later":       {time.Second, (*net.TCPConn).CloseWrite, ""},
		"resets later":            {time.Second, reset, ""},
		"quits, and closes later": {3 * time.Second, (*net.TCPConn).Close, "QUIT\r\n"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			store, s := startHeldStore(t)
			script, other := storetest.Dial(t, s.Addr()), storetest.Dial(t, s.Addr())
			script.Send("SET slow v\r\nSET a 1\r\nSET b 1\r\nMSET c 1 last 1\r\n" + c.last)
			sent := time.Now()
			time.Sleep(c.sleep)
			_ = c.close(script.Conn.(*net.TCPConn))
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
