package netquic

import (
	"os"
	"syscall"
)

// BufferWanted is the recommended size of a server's socket receive buffer, in bytes. With a
// smaller buffer, bursts of packets are dropped and must be retransmitted.
const BufferWanted = 7 << 20

// bufferWarning is the environment variable that stops quic-go from logging a warning when the
// operating system grants a smaller buffer than requested.
const bufferWarning = "QUIC_GO_DISABLE_RECEIVE_BUFFER_WARNING"

// NoBufferWarning suppresses the warning about small socket buffers that quic-go writes to the
// standard logger, unless the environment overrides this. Call it before connecting or listening.
func NoBufferWarning() {
	if _, set := os.LookupEnv(bufferWarning); !set {
		_ = os.Setenv(bufferWarning, "true") // fails only for an invalid variable name
	}
}

// Buffer returns the size of the socket receive buffer in bytes, or 0 if it is unknown.
func (s *Server) Buffer() int {
	socket, ok := s.transport.Conn.(syscall.Conn)
	if !ok {
		return 0
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return 0
	}
	size := 0
	if err := raw.Control(func(fd uintptr) { size = receiveBuffer(fd) }); err != nil {
		return 0
	}
	return size
}
