//go:build !linux

package netquic

import "net"

// polling returns c unchanged, because polling depends on [procs.Follow], which needs Linux.
func polling(c *net.UDPConn) net.PacketConn { return c }
