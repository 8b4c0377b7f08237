package abandon

import (
	"io"
	"net"
	"testing"
	"time"
)

// postponed returns a connection whose commands have waited, and its client.
func postponed(t *testing.T, replies string) (client *net.TCPConn, c *Conn) {
	client, server := connect(t)
	c = (*Detector)(nil).Watch(server, nil)
	c.wait.isPostponed.Store(true)
	c.prober.testedAt.Store(int64(-time.Hour))
	c.Offer(c, []byte(replies))
	return client, c
}

// A write asks when it has waited inside a step, where the session cannot send anything.
func TestWriteThatHasWaitedTestsItsClient(t *testing.T) {
	for name, x := range map[string]struct {
		replies string
		expects Replies
		end     func(*net.TCPConn) error
		want    bool
	}{
		"closed":                        {"+OK\r\n", AllReplies, (*net.TCPConn).Close, true},
		"half-closed":                   {"+OK\r\n", AllReplies, (*net.TCPConn).CloseWrite, false},
		"closed, nothing to send":       {"", AllReplies, (*net.TCPConn).Close, true},
		"nothing to send, some noreply": {"", SomeReplies, (*net.TCPConn).CloseWrite, false},
		"closed, only noreply":          {"+OK\r\n", NoReplies, (*net.TCPConn).Close, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, c := postponed(t, x.replies)
			c.ExpectReplies(x.expects)
			if c.IsSuspect() || c.Withdraw() != 0 {
				t.Error("an open connection is suspect, or was probed")
			}
			c.Offer(c, []byte(x.replies))
			_ = x.end(client)
			_, _ = io.ReadAll(c)
			if x.want && !c.IsSuspect() {
				t.Error("the connection is not suspect")
			}
			for range 2 { // the second test has no bytes left
				if got := c.IsAbandoned(); got != x.want {
					t.Errorf("IsAbandoned returned %v", got)
				}
				time.Sleep(testInterval)
			}
		})
	}
}

func TestRefusedWriteDoesNotPassAtItsNextAttempt(t *testing.T) {
	client, c := postponed(t, "+OK\r\n")
	_ = client.Close()
	_, _ = io.ReadAll(c)
	for attempt := range 3 {
		if !c.IsSuspect() || !c.IsAbandoned() {
			t.Errorf("attempt %d may write", attempt)
		}
	}
}

// A proxy accepts data until it has failed to deliver some. The FIN that it passes on may be behind
// commands that the node has not read.
func TestProxyDoesNotHideThatTheClientHasGone(t *testing.T) {
	for _, hidesFIN := range []bool{false, true} {
		proxy, c := postponed(t, "+OK\r\n")
		if hidesFIN {
			_, _ = proxy.Write([]byte("SET"))
			_, _ = c.Read(make([]byte, 1))
		} else {
			_ = proxy.CloseWrite()
			_, _ = io.ReadAll(c)
		}

		c.Offer(writerFunc(func(p []byte) (int, error) {
			if c.prober.sent == 2 {
				_, _ = proxy.Read(make([]byte, 1))
				_ = proxy.Close()
			}
			return c.Write(p)
		}), []byte("+OK\r\n"))
		if !c.HasGone() {
			t.Errorf("the client counts as present; the FIN is hidden: %v", hidesFIN)
		}
	}
}

type writerFunc func(p []byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

func TestBulkLoadDoesNotWaitForARoundTripAfterEachStep(t *testing.T) {
	const ms = time.Millisecond
	for _, x := range []struct {
		roundTrip, step time.Duration
		want            verdict
	}{{ms / 5, 10 * ms, present}, {80 * ms, 400 * ms, present}, {ms / 5, 400 * ms, mayHideClose}} {
		if got := judge(socketState{roundTrip: x.roundTrip, unread: 1 << 20}, x.step, false); got != x.want {
			t.Errorf("round trip %v, step %v: got verdict %d, want %d", x.roundTrip, x.step, got, x.want)
		}
	}
}
