//go:build !linux

package abandon

import "net"

// inspect needs the TCP_INFO of Linux, so no connection is abandoned on other systems.
func inspect(net.Conn) socketState { return socketState{} }
