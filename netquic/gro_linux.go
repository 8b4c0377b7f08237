package netquic

import (
	"encoding/binary"

	"golang.org/x/net/ipv4"
	"golang.org/x/sys/unix"
)

const (
	groBuffers      = 8        // as many as quic-go reads in one batch
	groBufferBytes  = 64 << 10 // the kernel merges no more than this
	groControlBytes = 128      // as in quic-go: enough for ECN, packet info and the segment size
)

// groSocket receives with generic receive offload (GRO): the kernel passes consecutive packets of
// one sender through its network stack as one datagram. quic-go expects one packet per buffer, so
// ReadBatch splits such datagrams. The copy costs less than the kernel saves.
type groSocket struct {
	*pollingSocket
	buffers []ipv4.Message
	unread  []ipv4.Message // the datagrams in buffers that have not been returned completely
	offset  int            // of the next packet in unread[0]
}

// enableGRO returns a groSocket for s, or false if the kernel does not support GRO.
func enableGRO(s *pollingSocket) (*groSocket, bool) {
	var err error
	controlErr := s.raw.Control(func(fd uintptr) {
		err = unix.SetsockoptInt(int(fd), unix.IPPROTO_UDP, unix.UDP_GRO, 1)
	})
	if controlErr != nil || err != nil {
		return nil, false
	}
	g := &groSocket{pollingSocket: s}
	g.addBuffer()
	return g, true
}

func (s *groSocket) addBuffer() {
	s.buffers = append(s.buffers, ipv4.Message{Buffers: [][]byte{make([]byte, groBufferBytes)},
		OOB: make([]byte, groControlBytes)})
}

// ReadBatch is like datagramSocket.ReadBatch, and likewise truncates a packet to its buffer.
func (s *groSocket) ReadBatch(ms []ipv4.Message, flags int) (int, error) {
	if len(s.unread) == 0 {
		n, err := s.pollingSocket.ReadBatch(s.buffers, flags)
		if err != nil {
			return 0, err
		}
		// A cluster client has a socket per node, so buffers are added only as the load requires.
		if n == len(s.buffers) && n < groBuffers {
			s.addBuffer()
		}
		s.unread = s.buffers[:n]
	}

	n := 0
	for ; n < len(ms) && len(s.unread) > 0; n++ {
		from, to := &s.unread[0], &ms[n]
		control := from.OOB[:from.NN]
		end := from.N
		if size := segmentBytes(control); size > 0 {
			end = min(end, s.offset+size)
		}

		to.N = copy(to.Buffers[0], from.Buffers[0][s.offset:end])
		to.NN = copy(to.OOB, control)
		to.Flags = from.Flags
		to.Addr = from.Addr
		s.offset = end
		if end == from.N {
			s.unread = s.unread[1:]
			s.offset = 0
		}
	}

	return n, nil
}

// segmentBytes returns the size of the packets in a merged datagram, of which only the last may be
// shorter. It returns 0 if the control messages describe a single packet.
func segmentBytes(control []byte) int {
	for len(control) >= unix.SizeofCmsghdr {
		h, body, rest, err := unix.ParseOneSocketControlMessage(control)
		if err != nil {
			break
		}
		if h.Level == unix.IPPROTO_UDP && h.Type == unix.UDP_GRO && len(body) >= 4 {
			return int(binary.NativeEndian.Uint32(body))
		}
		control = rest
	}
	return 0
}
