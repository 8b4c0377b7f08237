package tcp

import (
	"crypto/tls"
	"unsafe"

	"kvd/cmd/kvd/internal/connlimit"
)

// The memory of a suspended connection.
const (
	sessionBytes   = 8 << 10
	goroutineBytes = 4 << 10 // unless an event loop watches the connection
	tlsBytes       = 6 << 10
)

// suspend frees the buffers of a connection that waits for its next command, if the node has many
// connections. Its slot must be activated before that command is parsed.
func (c *Conn) suspend() {
	if c.slot.ShouldSuspend() {
		c.session.Shrink()
		c.slot.Suspend(c.idleBytes())
	}
}

// idleBytes returns the memory of the connection after Session.Shrink.
func (c *Conn) idleBytes() int64 {
	_, isEncrypted := c.Conn.(*tls.Conn)
	switch {
	case isEncrypted && c.largestRead >= SmallBytes: // TLS keeps its largest input buffer
		return connlimit.ActiveBytes
	case isEncrypted:
		return sessionBytes + goroutineBytes + tlsBytes
	case c.loop == nil:
		return sessionBytes + goroutineBytes
	}
	return sessionBytes
}

// KeepSmall returns the emptied buffer if a suspended connection may keep it, and otherwise nil.
func KeepSmall[T any](buffer []T) []T {
	const maxBytes = 512
	var element T
	if uintptr(cap(buffer))*unsafe.Sizeof(element) > maxBytes {
		return nil
	}
	clear(buffer) // the elements may refer to other buffers
	return buffer[:0]
}
