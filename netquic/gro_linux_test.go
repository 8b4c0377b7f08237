package netquic

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"net"
	"slices"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/net/ipv4"
	"golang.org/x/sys/unix"
)

// segmentControl returns a control message of the given type that holds a segment size.
func segmentControl(kind int32, size []byte) []byte {
	b := make([]byte, unix.CmsgSpace(len(size)))
	h := (*unix.Cmsghdr)(unsafe.Pointer(&b[0]))
	h.Level, h.Type = unix.IPPROTO_UDP, kind
	h.SetLen(unix.CmsgLen(len(size)))
	copy(b[unix.CmsgLen(0):], size)
	return b
}

// TestMergedDatagramsAreSplit sends trains of packets from two senders. Each train must cross the
// kernel as one datagram, and each packet must be returned intact, in order and with its sender.
func TestMergedDatagramsAreSplit(t *testing.T) {
	loopback := &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)}
	s, ok := enableGRO(newPollingSocket(newDatagrams(t, "udp", loopback)))
	if !ok {
		t.Skip("the kernel has no GRO")
	}
	if err := s.SetReadDeadline(time.Now().Add(hangTimeout)); err != nil {
		t.Fatal(err)
	}
	senders := []*datagramSocket{newDatagrams(t, "udp", loopback), newDatagrams(t, "udp", loopback)}
	ms := slices.Concat(oneMessage(), oneMessage(), oneMessage())
	source := rand.NewChaCha8([32]byte{})
	random := rand.New(source)
	for round := range 50 {
		want := map[int][][]byte{} // by the sender's port
		packets, datagrams := 0, 0
		for _, from := range senders {
			size := 100 + random.IntN(1353)
			train := make([]byte, 1+random.IntN(20*size))
			source.Read(train)
			control := segmentControl(unix.UDP_SEGMENT, binary.NativeEndian.AppendUint16(nil, uint16(size)))
			if _, _, err := from.WriteMsgUDP(train, control, s.LocalAddr().(*net.UDPAddr)); err != nil {
				t.Fatal(err)
			}
			port := from.LocalAddr().(*net.UDPAddr).Port
			want[port] = slices.Collect(slices.Chunk(train, size))
			packets += len(want[port])
		}
		for packets > 0 {
			readsSocket := len(s.unread) == 0
			n, err := s.ReadBatch(ms, 0)
			if err != nil {
				t.Fatal(err)
			}
			if readsSocket {
				datagrams += s.in.n
			}
			for _, m := range ms[:n] {
				port := m.Addr.(*net.UDPAddr).Port
				if len(want[port]) == 0 || !bytes.Equal(m.Buffers[0][:m.N], want[port][0]) {
					t.Fatalf("round %d: wrong packet of %d bytes from port %d", round, m.N, port)
				}
				want[port] = want[port][1:]
			}
			packets -= n
		}
		if datagrams != len(senders) {
			t.Fatalf("round %d: %d datagrams, want %d", round, datagrams, len(senders))
		}
	}
}

// TestUnusualDatagrams checks that an empty and an oversized datagram each yield one packet.
func TestUnusualDatagrams(t *testing.T) {
	plain, to := newPolling(t)
	s, ok := enableGRO(plain)
	if !ok {
		t.Skip("the kernel has no GRO")
	}
	ms := []ipv4.Message{oneMessage()[0], oneMessage()[0]}
	for _, size := range []int{0, 60000, 10} {
		if _, err := to.Write(make([]byte, size)); err != nil {
			t.Fatal(err)
		}
		if n, err := s.ReadBatch(ms, 0); n != 1 || ms[0].N != min(size, 1500) {
			t.Errorf("%d bytes: %d packets, the first of %d bytes, %v", size, n, ms[0].N, err)
		}
	}
}

func FuzzSegmentBytes(f *testing.F) {
	f.Add(segmentControl(unix.UDP_GRO, binary.NativeEndian.AppendUint32(nil, 1200)))
	f.Add(segmentControl(unix.UDP_GRO, []byte{1}))
	f.Fuzz(func(t *testing.T, control []byte) {
		known := segmentControl(unix.UDP_GRO, binary.NativeEndian.AppendUint32(nil, 1200))
		segmentBytes(slices.Clone(control)) // must not panic
		if got := segmentBytes(append(known, control...)); got != 1200 {
			t.Errorf("segment size %d, want 1200", got)
		}
	})
}
