package systemtest

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// A thousand clients send a pipeline each, at once and to all of five nodes, as behind a load balancer. The nodes once
// took each other for failed. No simulation shows that, because it needs processes that compete for processors.
func TestBurstThroughAllNodesFailsNoCommand(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the nodes would be too slow")
	c := emptyChaosCluster(t, drawSeed(t))
	c.Flags = slices.Concat(c.Flags, []string{"--buckets", "atomic=linearizable", "--redis", "127.0.0.1:0"})
	c.startListed(5, "kvd")
	c.retry(func() error { return c.command("health") })
	c.retry(func() error { return c.command("txn", "--put", "atomic/{a}x=1", "--put", "atomic/{a}y=1") })
	for _, command := range []string{"SET s%d 1\r\n", "HINCRBY h%d f 1\r\n"} {
		const clients, depth = 1000, 32
		var (
			mu     sync.Mutex
			failed = map[string]int{}
			all    sync.WaitGroup
		)
		begin := make(chan struct{})
		for i := range clients {
			conn, err := net.Dial("tcp", c.nodes[i%len(c.nodes)].Ready.Redis)
			if err != nil {
				close(begin)
				t.Fatal(err)
			}
			var pipeline strings.Builder
			for j := range depth {
				fmt.Fprintf(&pipeline, command, i*depth+j)
			}
			all.Go(func() {
				defer conn.Close()
				<-begin
				_ = conn.SetDeadline(time.Now().Add(2 * time.Minute))
				_, _ = io.WriteString(conn, pipeline.String()) // the reads report a failure
				replies := bufio.NewReader(conn)
				for range depth {
					if reply, _ := replies.ReadString('\n'); reply != "+OK\r\n" && reply != ":1\r\n" {
						mu.Lock()
						failed[reply]++
						mu.Unlock()
					}
				}
			})
		}
		close(begin)
		all.Wait()
		if len(failed) > 0 {
			t.Errorf("%s failed: %v", strings.Fields(command)[0], failed)
		}
	}
}
