//go:build !linux

package netquic

import "net"

// tuneSocket returns c unchanged, because the optimizations of the socket need Linux.
func tuneSocket(c *net.UDPConn) net.PacketConn { return c }
