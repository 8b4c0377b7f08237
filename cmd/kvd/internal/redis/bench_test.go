package redis

import (
	"fmt"
	"testing"

	"kvd/cmd/kvd/internal/frontend/storetest"
)

// BenchmarkCommands measures one round trip of a pipeline over loopback TCP.
func BenchmarkCommands(b *testing.B) {
	for _, way := range [][2]string{{"standalone", ""}, {"cluster", asCluster}} {
		for _, c := range [][3]string{
			{"SET", "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n", "+OK\r\n"},
			{"GET", "*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", "$1\r\nv\r\n"},
			{"MGET", "*3\r\n$4\r\nMGET\r\n$1\r\nk\r\n$1\r\nk\r\n", "*2\r\n$1\r\nv\r\n$1\r\nv\r\n"},
		} {
			for _, depth := range []int{1, 16} {
				b.Run(fmt.Sprintf("%s/%s/depth=%d", way[0], c[0], depth), func(b *testing.B) {
					conn := dial(b, serve(b, Options{Bucket: way[1]}))
					conn.do("SET k v")
					storetest.RoundTrips(b, conn.Terminal, depth, c[1], c[2])
				})
			}
		}
	}
}
