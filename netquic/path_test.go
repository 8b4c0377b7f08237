package netquic

import (
	"net"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/budget"
)

// Path MTU discovery needs real sockets. A packet size that has grown would never shrink again.
func TestPacketsFitAShrinkingMTU(t *testing.T) {
	nodes := cluster(t, 2, Options{}, PeerOptions{})
	sendBulk(nodes[0], nodes[1], 80, 250_000)
	stats := nodes[0].linkTo("n1").qc.ConnectionStats()
	if size := stats.BytesSent / stats.PacketsSent; size > 1200 {
		t.Errorf("the average packet has %d bytes", size)
	}
}

func TestWindowsGrowWithTheRoundTrip(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "it transfers 40 MB")
	inSimulatedTime(t, func(t *testing.T) {
		dir := authority(t)
		start := func(name string, po PeerOptions) *node {
			o := Options{Cluster: clusterIdentity(t, dir, name), Memory: budget.NewMemory(256 << 20)}
			return runNode(t, distantServer(t, o, 40*time.Millisecond), po, &inbox{})
		}
		n0 := start("n0", onlyPeer("n1", silent(t)))
		n1 := start("n1", onlyPeer("n0", n0.s.Addr().String()))
		sendBulk(n0, n1, 60, 250_000)
		begun := time.Now()
		sendBulk(n0, n1, 100, 250_000)
		checkDuration(t, "sending 25 MB", begun, time.Second)
	})
}

// staleNAT is a socket that receives nothing from one port.
type staleNAT struct {
	net.PacketConn
	port atomic.Int64
}

func (s *staleNAT) ReadFrom(b []byte) (int, net.Addr, error) {
	for {
		n, from, err := s.PacketConn.ReadFrom(b)
		if err != nil || int64(from.(*net.UDPAddr).Port) != s.port.Load() {
			return n, from, err
		}
	}
}

func TestClientLeavesAStaleNATEntry(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	socket, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	nat := &staleNAT{PacketConn: socket}
	c := dial(t, serve(t, echo{true}, Options{socket: nat}), Options{CallTimeout: hangTimeout})
	nat.port.Store(int64(c.transport.Conn.LocalAddr().(*net.UDPAddr).Port))
	if _, err := c.Call(t.Context(), nil, nil); err != nil || c.Metrics().DialFailures == 0 {
		t.Errorf("%v, %+v", err, c.Metrics())
	}
}
