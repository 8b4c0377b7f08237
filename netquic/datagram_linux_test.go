package netquic

import (
	"bytes"
	"errors"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/ipv4"
	"golang.org/x/sys/unix"
)

// TestDatagrams exchanges packets between each kind of socket and both a *net.UDPConn and a socket
// of the same kind.
func TestDatagrams(t *testing.T) {
	for _, c := range []struct{ network, listen, dial string }{
		{"udp4", "127.0.0.1:0", "127.0.0.1"},
		{"udp", "127.0.0.1:0", "127.0.0.1"},
		{"udp", "[::1]:0", "::1"},
		{"udp", "[::]:0", "::1"},
		{"udp", "[::]:0", "127.0.0.1"},
	} {
		name := c.network + " " + c.listen + " " + c.dial
		listen, err := net.ResolveUDPAddr(c.network, c.listen)
		if err != nil {
			t.Fatal(err)
		}
		ours := newDatagrams(t, c.network, listen)
		theirs, err := net.ListenUDP(c.network, listen)
		if errors.Is(err, unix.EADDRNOTAVAIL) {
			continue // no IPv6 here
		} else if err != nil {
			t.Fatal(err)
		}
		defer theirs.Close()
		to := func(s net.PacketConn) *net.UDPAddr {
			return &net.UDPAddr{IP: net.ParseIP(c.dial), Port: s.LocalAddr().(*net.UDPAddr).Port}
		}
		for _, text := range []string{"", "first", strings.Repeat("second", 200)} {
			n, _, err := ours.WriteMsgUDP([]byte(text), nil, to(theirs))
			if err != nil || n != len(text) {
				t.Fatalf("%s: wrote %d, %v", name, n, err)
			}
			got := make([]byte, 1500)
			n, _, _, from, err := theirs.ReadMsgUDP(got, nil)
			if err != nil || string(got[:n]) != text || from.Port != to(ours).Port {
				t.Errorf("%s: %q from %v, %v", name, got[:n], from, err)
			}
			if _, err := theirs.WriteToUDP([]byte(text), from); err != nil {
				t.Fatal(err)
			}
			ms := oneMessage()
			n, err = ours.ReadBatch(ms, 0)
			if err != nil || n != 1 || string(ms[0].Buffers[0][:ms[0].N]) != text {
				t.Fatalf("%s: %d, %v: %q", name, n, err, ms[0].Buffers[0][:ms[0].N])
			}
			if from := ms[0].Addr.(*net.UDPAddr); from.Port != to(theirs).Port || !from.IP.Equal(to(theirs).IP) {
				t.Errorf("%s: from %v, want %v", name, from, to(theirs))
			}
		}
	}
}

func newDatagrams(t *testing.T, network string, listen *net.UDPAddr) *datagramSocket {
	t.Helper()
	udp, err := net.ListenUDP(network, listen)
	if errors.Is(err, unix.EADDRNOTAVAIL) {
		t.Skip("no IPv6 here")
	} else if err != nil {
		t.Fatal(err)
	}
	s, err := newDatagramSocket(udp)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s
}

// TestDatagramBatch reads packets from several senders in one batch, with control data.
func TestDatagramBatch(t *testing.T) {
	loopback := &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)}
	s := newDatagrams(t, "udp", loopback)
	if err := ipv4.NewPacketConn(s.UDPConn).SetControlMessage(ipv4.FlagDst, true); err != nil {
		t.Fatal(err)
	}
	to := s.LocalAddr().(*net.UDPAddr)
	senders := []*datagramSocket{newDatagrams(t, "udp", loopback), newDatagrams(t, "udp", loopback)}
	ms := make([]ipv4.Message, 8)
	for i := range ms {
		ms[i] = ipv4.Message{Buffers: [][]byte{make([]byte, 100)}, OOB: make([]byte, 100)}
	}
	for round := range 3 {
		for i := range 5 {
			if _, _, err := senders[(i+round)%2].WriteMsgUDP([]byte{byte(i)}, nil, to); err != nil {
				t.Fatal(err)
			}
		}
		for i := 0; i < 5; {
			n, err := s.ReadBatch(ms, 0)
			if err != nil {
				t.Fatal(err)
			}
			for _, m := range ms[:n] {
				want := senders[(i+round)%2].LocalAddr().(*net.UDPAddr)
				var control ipv4.ControlMessage
				err := control.Parse(m.OOB[:m.NN])
				if from := m.Addr.(*net.UDPAddr); err != nil || !control.Dst.Equal(to.IP) ||
					from.Port != want.Port || !bytes.Equal(m.Buffers[0][:m.N], []byte{byte(i)}) {
					t.Errorf("round %d, packet %d: %v from %v to %v, %v; want it from %v", round, i,
						m.Buffers[0][:m.N], from, control.Dst, err, want)
				}
				i++
			}
		}
	}
}

// TestDatagramErrors checks that errors carry the system call and errno, by which quic-go
// classifies them.
func TestDatagramErrors(t *testing.T) {
	s := newDatagrams(t, "udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	to := s.LocalAddr().(*net.UDPAddr)
	_, _, err := s.WriteMsgUDP(make([]byte, 1<<17), nil, to)
	if call, ok := errors.AsType[*os.SyscallError](err); !ok || call.Syscall != "sendmsg" || call.Err != unix.EMSGSIZE {
		t.Errorf("a packet that is too large: %v", err)
	}
	if _, _, err := s.WriteMsgUDP(nil, nil, &net.UDPAddr{IP: net.IPv6loopback, Port: 1}); err == nil {
		t.Error("an IPv4 socket sends to an IPv6 address")
	}
	if err := s.SetReadDeadline(time.Now().Add(time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	if _, err := s.ReadBatch(oneMessage(), 0); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("a deadline: %v", err)
	}
	s.Close()
	if _, _, err := s.WriteMsgUDP(nil, nil, to); !errors.Is(err, net.ErrClosed) {
		t.Errorf("a closed socket: %v", err)
	}
}

// TestDatagramReplyAddress replies to the source address of a packet, over the same interface.
func TestDatagramReplyAddress(t *testing.T) {
	for _, a := range []*net.UDPAddr{
		{IP: net.ParseIP("fe80::1"), Port: 7400, Zone: "70000"},
		{IP: net.ParseIP("2001:db8::1"), Port: 1},
		{IP: net.ParseIP("192.0.2.1"), Port: 65535},
	} {
		for _, ipv6 := range []bool{true, false} {
			var o outgoing
			if ok := o.address(a, ipv6); ok != (ipv6 || a.IP.To4() != nil) {
				t.Errorf("%v, IPv6 %v: %v", a, ipv6, ok)
			} else if got := addressOf(&o.name); ok && got.String() != a.String() {
				t.Errorf("IPv6 %v: %v is %v", ipv6, a, got)
			}
		}
	}
}
