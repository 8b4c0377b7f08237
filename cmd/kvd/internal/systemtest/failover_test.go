package systemtest

import (
	"bufio"
	"flag"
	"fmt"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

var faultCount = flag.Int("faults", 3, "faults in TestIncrementsSurviveTheFailureOfOneNode")

// One node at a time is killed, paused or restarted. Applications that never retry see no error, and each counter
// returns every sum once. It is not parallel, because a second node that stalls for seconds is a second fault.
func TestIncrementsSurviveTheFailureOfOneNode(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the nodes would be too slow")
	c := newApplicationCluster(t)
	native := c.Client(func(addr string) string { return addr }, c.nodes[0].Addr)
	defer native.Close()
	var isOver atomic.Bool
	var total, plain atomic.Int64
	var wg sync.WaitGroup
	defer wg.Wait()
	defer isOver.Store(true)
	run := func(key string, increment func() (int64, error)) {
		wg.Go(func() {
			for want := int64(1); !isOver.Load(); want++ {
				if sum, err := increment(); err != nil || sum != want {
					t.Errorf("%s: %d, %v; want %d", key, sum, err, want)
					return
				}
				total.Add(1)
				if strings.HasPrefix(key, "INCR ") {
					plain.Add(1)
				}
			}
		})
	}
	for i := range 8 {
		key := fmt.Sprint("atomic/native", i)
		run(key, func() (int64, error) { return native.Add(t.Context(), []byte(key), 1, client.WriteOptions{}) })
		for _, command := range []string{fmt.Sprint("INCR plain", i), fmt.Sprintf("HINCRBY hash%d field 1", i)} {
			run(command, redisCounter(t, c.nodes[0].Ready.Redis, command))
		}
	}
	for fault := 0; fault < *faultCount && !t.Failed(); fault++ {
		time.Sleep(time.Second)
		switch victim := 1 + fault%2; fault % 3 {
		case 0:
			c.kill(victim)
			time.Sleep(time.Second)
			c.start(victim)
		case 1:
			c.pause(victim, true)
			time.Sleep(time.Second)
			c.pause(victim, false)
		case 2:
			c.stop(victim)
			c.start(victim)
		}
		c.retry(func() error { return c.Run(c.nodes[0].Addr, "put", "all-are-up", "yes", "--w", "all") })
	}
	t.Logf("%d increments, %d of them by INCR, through %d faults", total.Load(), plain.Load(), *faultCount)
}

// redisCounter returns a function that sends a command with an integer reply on one connection.
func redisCounter(t *testing.T, addr, command string) func() (int64, error) {
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	replies := bufio.NewReader(conn)
	return func() (int64, error) {
		if _, err := fmt.Fprint(conn, command, "\r\n"); err != nil {
			return 0, err
		}
		line, err := replies.ReadString('\n')
		if err != nil {
			return 0, err
		}
		return strconv.ParseInt(strings.Trim(line, ":\r\n"), 10, 64)
	}
}
