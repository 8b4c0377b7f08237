package netquic

import (
	"context"
	"crypto/tls"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quic-go/quic-go"
	"github.com/quic-go/quic-go/testutils/simnet"
)

// simLoopback is a loopback interface in memory. An address can be bound again after it was closed.
type simLoopback struct {
	router simnet.PerfectRouter
	ports  atomic.Uint32 // given out so far
}

// simLoopbacks maps a test that runs in simulated time to its *simLoopback.
var simLoopbacks sync.Map

// inSimulatedTime runs test with a simulated clock. The helpers that open sockets (serve, dial,
// cluster and so on) then use a simulated loopback, so a busy machine cannot make a timeout expire.
func inSimulatedTime(t *testing.T, test func(t *testing.T)) {
	synctest.Test(t, func(t *testing.T) {
		simLoopbacks.Store(t, new(simLoopback))
		t.Cleanup(func() { simLoopbacks.Delete(t) })
		test(t)
	})
}

// inBothTimes runs test on real sockets and in simulated time, where checkDuration applies.
func inBothTimes(t *testing.T, test func(t *testing.T)) {
	t.Run("real", test)
	t.Run("simulated", func(t *testing.T) { inSimulatedTime(t, test) })
}

// checkDuration fails the test if the limit has passed since begun in simulated time. In real time
// a duration says more about the machine than about the code.
func checkDuration(t *testing.T, what string, begun time.Time, limit time.Duration) {
	t.Helper()
	if _, isSimulated := simLoopbacks.Load(t); isSimulated && time.Since(begun) >= limit {
		t.Errorf("%s took %v, want less than %v", what, time.Since(begun), limit)
	}
}

// simSocket binds addr on the simulated loopback of the test. It returns nil in real time.
func simSocket(t testing.TB, addr string) net.PacketConn {
	found, isSimulated := simLoopbacks.Load(t)
	if !isSimulated {
		return nil
	}
	loopback, at := found.(*simLoopback), net.UDPAddrFromAddrPort(netip.MustParseAddrPort(addr))
	if at.IP = at.IP.To16(); at.Port == 0 { // the router compares the bytes
		at.Port = 1000 + int(loopback.ports.Add(1))
	}
	socket := simnet.NewSimConn(at, &loopback.router)
	t.Cleanup(func() { socket.Close() })
	return socket
}

// listen is Listen on the network of the test.
func listen(t testing.TB, addr string, o Options) (*Server, error) {
	if socket := simSocket(t, addr); socket != nil {
		o.socket = socket
	}
	return Listen(addr, o)
}

// listenQUIC is like quic.ListenAddr, but its goroutines end with the test. Those of quic.ListenAddr
// outlive the listener until its closed connections have expired.
func listenQUIC(t testing.TB, conf *tls.Config) *quic.Listener {
	t.Helper()
	socket, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	transport := &quic.Transport{Conn: socket}
	t.Cleanup(func() {
		transport.Close()
		socket.Close()
	})
	l, err := transport.Listen(conf, nil)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// dialQUIC is quic.DialAddr on the network of the test.
func dialQUIC(ctx context.Context, t testing.TB, s *Server, conf *tls.Config,
	config *quic.Config) (*quic.Conn, error) {
	socket := simSocket(t, "127.0.0.1:0")
	if socket == nil {
		return quic.DialAddr(ctx, s.Addr().String(), conf, config)
	}
	transport := &quic.Transport{Conn: socket}
	t.Cleanup(func() { transport.Close() })
	return transport.Dial(ctx, s.Addr(), conf, config)
}
