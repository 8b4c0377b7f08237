//go:build !linux

package abandon

import (
	"net"
	"time"
)

// inspect needs the TCP_INFO of Linux, so no connection is abandoned on other systems.
func inspect(net.Conn) (isClosed bool, silence time.Duration) { return false, 0 }
