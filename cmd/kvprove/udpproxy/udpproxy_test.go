package udpproxy

import (
	"net"
	"net/netip"
	"testing"
	"time"
)

func TestProxyDelaysBothDirections(t *testing.T) {
	const delay = 10 * time.Millisecond
	echo, err := listen()
	if err != nil {
		t.Fatal(err)
	}
	defer echo.Close()
	go readPackets(echo, func(data []byte, from netip.AddrPort) { _, _ = echo.WriteToUDPAddrPort(data, from) })
	proxy, err := New(echo.LocalAddr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer proxy.Close()
	proxy.ClientDelay.Store(int64(delay))
	conn, err := net.Dial("udp", proxy.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	began := time.Now()
	for i := range byte(10) {
		if _, err := conn.Write([]byte{i}); err != nil {
			t.Fatal(err)
		}
	}
	for i := range byte(10) {
		var got [1]byte
		if _, err := conn.Read(got[:]); err != nil || got[0] != i || time.Since(began) < 2*delay {
			t.Fatalf("packet %d: got %d after %v: %v", i, got[0], time.Since(began), err)
		}
	}
}
