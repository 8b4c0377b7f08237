//go:build unix

package background

import (
	"os"
	"syscall"
)

// pipe is a pipe whose read end is registered with the runtime's network poller.
type pipe struct {
	r, w *os.File
	raw  syscall.RawConn // of r
	buf  [1]byte
}

// openPipe returns nil if the process has no file descriptors to spare.
func openPipe() *pipe {
	r, w, err := os.Pipe()
	if err != nil {
		return nil
	}
	p := &pipe{r: r, w: w}
	p.raw, err = r.SyscallConn()
	if err != nil {
		p.close()
		return nil
	}
	return p
}

// roundTrip writes a byte, and reads it only once the runtime's poller has reported the pipe as
// readable. It returns false if that fails.
func (p *pipe) roundTrip() bool {
	var failed error
	isWritten := false
	// If the callback returns false, Read parks the goroutine until the pipe is reported as
	// readable, and then repeats the call. The first call writes, and the second reads.
	err := p.raw.Read(func(fd uintptr) (isDone bool) {
		if !isWritten {
			_, failed = p.w.Write(p.buf[:])
			isWritten = true
			return failed != nil
		}
		_, failed = syscall.Read(int(fd), p.buf[:])
		return true
	})
	return err == nil && failed == nil
}

// close ignores errors, because the pipe holds no data.
func (p *pipe) close() {
	_ = p.r.Close()
	_ = p.w.Close()
}
