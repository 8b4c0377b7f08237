package frontendtest

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"kvd/cmd/kvprove/testform"
)

// The values of one round of all pipelines are several times the memory of a node.
func TestPipelinesOfLargeValuesAreNotRefused(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	const keys, size = 16, 256 << 10
	for _, load := range []struct{ connections, depth, keys int }{
		{1, 100, keys}, {8, 32, keys}, {50, 16, keys}, {50, 16, 1}} {
		t.Run(fmt.Sprintf("%+v", load), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startClusterWith(t, 1, 3, noFaults, memoryBytes/4)
				n := limited{frontEnds: c.process(0).frontEnds, t: t}
				n.memories = append(n.memories, c.process(0).memory)
				var pipeline string
				var values []string
				for i := range load.keys {
					values = append(values, strings.Repeat(string(rune('a'+i)), size))
					n.dial(viaRedis).redis("SET", fmt.Sprint(i), values[i])
				}
				for i := range load.depth {
					pipeline += encodeRedis("GET", fmt.Sprint(i%load.keys))
				}

				var clients sync.WaitGroup
				for range load.connections {
					clients.Go(func() {
						conn := n.dial(viaRedis)
						conn.send(pipeline)
						for i := range load.depth {
							if got := conn.readRedis().text; got != values[i%load.keys] {
								t.Errorf("GET number %d: %.80s, %v", i, got, conn.err)
								return
							}
						}
					})
				}
				clients.Wait()
				n.expectNoReservations("the pipelines")
			})
		})
	}
}
