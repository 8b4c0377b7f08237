package abandon

import (
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// inspect reports whether conn has been closed or reset, even behind unread data, and how long ago
// the kernel received its last data. It returns zero values if the kernel does not tell.
func inspect(conn net.Conn) (isClosed bool, silence time.Duration) {
	query := func(fd uintptr) {
		if info, err := unix.GetsockoptTCPInfo(int(fd), unix.SOL_TCP, unix.TCP_INFO); err == nil {
			isClosed = info.State != unix.BPF_TCP_ESTABLISHED
			silence = time.Duration(info.Last_data_recv) * time.Millisecond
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
	return isClosed, silence
}
