package abandon

import (
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// inspect returns the state of conn, or the zero value if the kernel does not tell.
func inspect(conn net.Conn) (s socketState) {
	query := func(fd uintptr) {
		if info, err := unix.GetsockoptTCPInfo(int(fd), unix.SOL_TCP, unix.TCP_INFO); err == nil {
			s.isClosed = info.State != unix.BPF_TCP_ESTABLISHED
			s.isReset = info.State == unix.BPF_TCP_CLOSE
			s.isBlocked = info.Notsent_bytes > 0
			s.silence = time.Duration(info.Last_data_recv) * time.Millisecond
			s.roundTrip = time.Duration(min(info.Min_rtt, info.Rtt)) * time.Microsecond
			s.received = info.Bytes_received
			unread, _ := unix.IoctlGetUint32(int(fd), unix.SIOCINQ)
			s.unread = int(unread)
		}
	}

	switch c := conn.(type) {
	case interface{ Fd() uintptr }: // a connection of an event loop
		query(c.Fd())
	case syscall.Conn:
		if raw, err := c.SyscallConn(); err == nil {
			_ = raw.Control(query)
		}
	}
	return s
}
