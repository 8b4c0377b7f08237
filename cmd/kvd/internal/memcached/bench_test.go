package memcached

import (
	"fmt"
	"testing"

	"kvd/cmd/kvd/internal/frontend/storetest"
)

// BenchmarkCommands measures one round trip of a pipeline over loopback TCP.
func BenchmarkCommands(b *testing.B) {
	const set = "set k 0 0 1\r\nv\r\n"
	for _, way := range []string{"standalone", "cluster"} {
		for _, c := range [][3]string{{"set", set, "STORED\r\n"}, {"get", "get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n"}} {
			for _, depth := range []int{1, 16} {
				b.Run(fmt.Sprintf("%s/%s/depth=%d", way, c[0], depth), func(b *testing.B) {
					conn := dial(b, serve(b, Options{}, way == "cluster"))
					conn.Send(set)
					conn.reply()
					storetest.RoundTrips(b, conn.Terminal, depth, c[1], c[2])
				})
			}
		}
	}
}
