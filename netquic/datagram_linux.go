package netquic

import (
	"errors"
	"net"
	"os"
	"strconv"
	"sync"
	"syscall"
	"unsafe"

	"golang.org/x/net/ipv4"
	"golang.org/x/sys/unix"
)

// datagramSocket sends and receives like a *net.UDPConn, but uses raw system calls, which bypass
// the Go scheduler. This is safe because the calls never block: the socket is non-blocking, and a
// goroutine that finds it empty waits in the network poller as usual.
//
// Notifying the scheduler is expensive in a process that is often idle for less than a millisecond,
// as clients and servers are. The first ordinary system call after an idle period wakes the
// runtime's monitor thread (sysmon), which then runs every 20 us for the next millisecond. With raw
// calls, three nodes on two CPUs serve 1.3 times as many quorum reads, and one node serves 10% more
// PUTs.
type datagramSocket struct {
	*net.UDPConn
	raw  syscall.RawConn
	ipv6 bool // the socket uses IPv6 addresses, including IPv4-mapped ones
	in   incoming
	out  sync.Pool // of *outgoing
}

func newDatagramSocket(c *net.UDPConn) (*datagramSocket, error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return nil, err
	}

	s := &datagramSocket{UDPConn: c, raw: raw}
	s.in.try = s.in.receive
	s.out.New = func() any {
		o := new(outgoing)
		o.try = o.send
		return o
	}

	domain := 0
	controlErr := raw.Control(func(fd uintptr) {
		domain, err = unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_DOMAIN)
	})
	s.ipv6 = domain == unix.AF_INET6
	return s, errors.Join(controlErr, err)
}

// multiMessage is the kernel's struct mmsghdr.
type multiMessage struct {
	unix.Msghdr
	bytes uint32
}

// incoming holds the arguments and results of recvmmsg for ReadBatch. The kernel receives pointers
// into it.
type incoming struct {
	headers []multiMessage
	buffers []unix.Iovec
	names   []unix.RawSockaddrInet6 // large enough for both families
	senders []sender
	flags   int
	try     func(fd uintptr) bool // the method value of receive, allocated once
	ready   bool                  // n and errno hold a result
	n       int
	errno   syscall.Errno
}

// sender caches the source address of the last packet at one batch position. The next packet often
// has the same source, which saves an allocation.
type sender struct {
	name unix.RawSockaddrInet6
	addr *net.UDPAddr
}

// ReadBatch waits for packets and reads as many as are available and fit into ms. It must not be
// called concurrently. Each message must have exactly one buffer.
func (s *datagramSocket) ReadBatch(ms []ipv4.Message, flags int) (int, error) {
	s.in.prepare(ms, flags)
	return s.finish(ms)
}

// finish completes a read that prepare has set up. It waits for packets unless a pollingSocket
// (poll_linux.go) has already received some.
func (s *datagramSocket) finish(ms []ipv4.Message) (int, error) {
	if !s.in.ready {
		if err := s.raw.Read(s.in.try); err != nil {
			return 0, err
		}
	}
	if s.in.errno != 0 {
		return 0, s.failed("read", "recvmmsg", nil, s.in.errno)
	}
	s.in.deliver(ms)
	return s.in.n, nil
}

func (s *datagramSocket) failed(op, call string, to net.Addr, errno syscall.Errno) error {
	return &net.OpError{Op: op, Net: "udp", Source: s.LocalAddr(), Addr: to,
		Err: os.NewSyscallError(call, errno)}
}

// prepare points the arguments of recvmmsg at the buffers of ms.
func (in *incoming) prepare(ms []ipv4.Message, flags int) {
	if len(in.headers) < len(ms) {
		in.headers = make([]multiMessage, len(ms))
		in.buffers = make([]unix.Iovec, len(ms))
		in.names = make([]unix.RawSockaddrInet6, len(ms))
		in.senders = make([]sender, len(ms))
	}
	in.flags = flags | unix.MSG_DONTWAIT
	in.ready = false
	for i := range ms {
		h := &in.headers[i].Msghdr
		setBuffer(h, &in.buffers[i], ms[i].Buffers[0], ms[i].OOB)
		h.Name = (*byte)(unsafe.Pointer(&in.names[i]))
		h.Namelen = unix.SizeofSockaddrInet6
	}
	in.headers = in.headers[:len(ms)]
}

func setBuffer(h *unix.Msghdr, v *unix.Iovec, buffer, control []byte) {
	v.Base = unsafe.SliceData(buffer)
	v.SetLen(len(buffer))
	h.Iov = v
	h.SetIovlen(1)
	h.Control = unsafe.SliceData(control)
	h.SetControllen(len(control))
	h.Flags = 0
}

// receive calls recvmmsg without blocking. It returns false if no packet is available.
func (in *incoming) receive(fd uintptr) bool {
	for {
		n, _, errno := syscall.RawSyscall6(unix.SYS_RECVMMSG, fd,
			uintptr(unsafe.Pointer(unsafe.SliceData(in.headers))), uintptr(len(in.headers)),
			uintptr(in.flags), 0, 0)
		if errno != unix.EINTR {
			in.n = int(n)
			in.errno = errno
			in.ready = errno != unix.EAGAIN
			return in.ready
		}
	}
}

// deliver copies the sizes, flags and source addresses of the received packets to ms.
func (in *incoming) deliver(ms []ipv4.Message) {
	for i := range ms[:in.n] {
		h := &in.headers[i]
		ms[i].N = int(h.bytes)
		ms[i].NN = int(h.Controllen)
		ms[i].Flags = int(h.Flags)
		if from := &in.senders[i]; from.addr == nil || from.name != in.names[i] {
			*from = sender{in.names[i], addressOf(&in.names[i])}
		}
		ms[i].Addr = in.senders[i].addr
	}
}

func addressOf(name *unix.RawSockaddrInet6) *net.UDPAddr {
	port := (*[2]byte)(unsafe.Pointer(&name.Port)) // network byte order
	addr := &net.UDPAddr{Port: int(port[0])<<8 | int(port[1])}
	if name.Family == unix.AF_INET {
		four := (*unix.RawSockaddrInet4)(unsafe.Pointer(name)).Addr
		addr.IP = four[:]
		return addr
	}
	sixteen := name.Addr
	addr.IP = sixteen[:]
	if name.Scope_id != 0 { // a numeric zone avoids an interface lookup for each packet
		addr.Zone = strconv.FormatUint(uint64(name.Scope_id), 10)
	}
	return addr
}

// outgoing holds the arguments and results of sendmsg for WriteMsgUDP.
type outgoing struct {
	header unix.Msghdr
	buffer unix.Iovec
	name   unix.RawSockaddrInet6
	try    func(fd uintptr) bool
	n      int
	errno  syscall.Errno
}

// WriteMsgUDP implements quic.OOBCapablePacketConn.
func (s *datagramSocket) WriteMsgUDP(b, control []byte, to *net.UDPAddr) (
	n, controls int, err error,
) {
	o := s.out.Get().(*outgoing)
	defer s.out.Put(o)

	if !o.address(to, s.ipv6) {
		return s.UDPConn.WriteMsgUDP(b, control, to)
	}

	setBuffer(&o.header, &o.buffer, b, control)
	err = s.raw.Write(o.try)
	// Do not retain the caller's buffers.
	o.buffer.Base = nil
	o.header.Control = nil
	if err != nil {
		return 0, 0, err
	}
	if o.errno != 0 {
		return 0, 0, s.failed("write", "sendmsg", to, o.errno)
	}
	return o.n, len(control), nil
}

// address sets the destination. It returns false if the address is invalid or has a named zone. The
// caller then falls back to package net, which reports the error or looks up the interface.
func (o *outgoing) address(to *net.UDPAddr, ipv6 bool) bool {
	if to == nil {
		return false
	}

	o.name.Scope_id = 0
	if to.Zone != "" {
		zone, err := strconv.ParseUint(to.Zone, 10, 32)
		if err != nil || !ipv6 {
			return false
		}
		o.name.Scope_id = uint32(zone)
	}

	var port *uint16
	if ipv6 {
		ip := to.IP.To16()
		if ip == nil {
			return false
		}
		o.name.Family = unix.AF_INET6
		o.name.Addr = [16]byte(ip)
		port = &o.name.Port
		o.header.Namelen = unix.SizeofSockaddrInet6
	} else {
		ip := to.IP.To4()
		if ip == nil {
			return false
		}
		four := (*unix.RawSockaddrInet4)(unsafe.Pointer(&o.name))
		four.Family = unix.AF_INET
		four.Addr = [4]byte(ip)
		port = &four.Port
		o.header.Namelen = unix.SizeofSockaddrInet4
	}

	*(*[2]byte)(unsafe.Pointer(port)) = [2]byte{byte(to.Port >> 8), byte(to.Port)}
	o.header.Name = (*byte)(unsafe.Pointer(&o.name))
	return true
}

// send calls sendmsg without blocking. It returns false if the send buffer is full.
func (o *outgoing) send(fd uintptr) bool {
	for {
		n, _, errno := syscall.RawSyscall(unix.SYS_SENDMSG, fd,
			uintptr(unsafe.Pointer(&o.header)), unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL)
		if errno != unix.EINTR {
			o.n = int(n)
			o.errno = errno
			return errno != unix.EAGAIN
		}
	}
}
