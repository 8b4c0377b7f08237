// Package testaddr reserves loopback addresses for the servers that tests and benchmarks start,
// where the address must be known in advance or survive a restart. A port that the kernel has
// chosen does not suit them, because the kernel may give it to another socket once it is closed.
// The package is not part of the stable API.
package testaddr

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"sync"
)

// Test nodes listen in a range below the ports of the demo and the ephemeral ports of the kernel.
// The range is divided into blocks, because a node uses more than the port that it is given: nodes
// that join it without --listen take port+2, port+4 and so on, and each of them serves HTTP at
// daemon.HTTPPortOffset (80) above its own port. With blocks of 25, the HTTP ports are at the
// offsets 5, 7, 9 and so on of a later block, so for up to ten nodes none is the first port of a
// block.
const (
	firstPort  = 10000
	portBlocks = 400
	blockPorts = 25

	// maxReservations exceeds the number of addresses that the tests use at the same time.
	maxReservations = 100
)

// reservations holds a socket on the last port of each block that was recently handed out. The
// socket keeps other test processes out of the block while its node is down.
var reservations = struct {
	sync.Mutex
	block   int // the block that was tried last
	sockets []io.Closer
}{block: rand.IntN(portBlocks)}

// Free returns the first address of a reserved block of ports, for use with UDP or TCP.
func Free() string {
	r := &reservations
	r.Lock()
	defer r.Unlock()

	if len(r.sockets) == maxReservations {
		_ = r.sockets[0].Close()
		r.sockets = r.sockets[1:]
	}

	for range portBlocks {
		r.block = (r.block + 1) % portBlocks
		port := firstPort + r.block*blockPorts
		socket, err := net.ListenPacket("udp", loopbackAddr(port+blockPorts-1))
		if err != nil {
			continue
		}
		if addr := loopbackAddr(port); canBind(addr) {
			r.sockets = append(r.sockets, socket)
			return addr
		}
		_ = socket.Close()
	}
	panic("no block of ports is free")
}

func loopbackAddr(port int) string { return fmt.Sprint("127.0.0.1:", port) }

// canBind reports whether addr is free for both UDP and TCP.
func canBind(addr string) bool {
	udp, err := net.ListenPacket("udp", addr)
	if err != nil {
		return false
	}
	defer udp.Close()
	tcp, err := net.Listen("tcp", addr)
	return err == nil && tcp.Close() == nil
}
