package systemtest

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvprove/observed"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/kv"
	"kvd/replication/client"
)

// One node fails under an open loop of requests to all bucket types, through the Go client and through each front end
// of the first node. No request may fail. The waits are only logged, because they depend on the machine. With -budget,
// each fault lasts that long, and three nodes are tried as well as five.
func TestNoRequestFailsWithItsNode(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the nodes would be too slow")
	sizes, length := []int{5}, time.Second
	if *budget > 0 {
		sizes, length = []int{3, 5}, *budget
	}
	for _, size := range sizes {
		t.Run(fmt.Sprint(size, " nodes"), func(t *testing.T) { failEachWay(t, size, length) })
	}
}

func failEachWay(t *testing.T, size int, length time.Duration) {
	c := emptyChaosCluster(t, drawSeed(t))
	c.Flags = slices.Concat(c.Flags, []string{"--buckets", "atomic=linearizable,linearizable=linearizable,lww=lww",
		"--redis", "127.0.0.1:0", "--memcached", "127.0.0.1:0"})
	c.startListed(size, "kvd")
	awaitHealth := func() { c.retry(func() error { return c.command("health") }) }
	awaitHealth()
	direct, proxied := c.client(0), c.Client(func(addr string) string { return addr }, c.nodes[0].proxy.addr())
	defer direct.Close()
	defer proxied.Close()
	frontEnds := frontEndRequests(t, c.nodes[0])
	under := func(name string, native *client.ClusterClient, fault func()) {
		t.Logf("%s: %s", name, runOpenLoop(t, slices.Concat(frontEnds, nativeRequests(native)), func() {
			time.Sleep(length / 2)
			fault()
		}))
	}
	under("no fault", direct, func() { time.Sleep(length) })
	under("restarted", direct, func() {
		for i := 1; i < size && (i == 1 || *budget > 0); i++ {
			c.stop(i)
			c.start(i)
			awaitHealth()
		}
	})
	under("paused", direct, func() {
		c.pause(2, true)
		time.Sleep(length)
		c.pause(2, false)
	})
	awaitHealth()
	under("stopped for 200 ms of every 250", direct, func() {
		for began := time.Now(); time.Since(began) < length; time.Sleep(50 * time.Millisecond) {
			c.pause(2, true)
			time.Sleep(200 * time.Millisecond)
			c.pause(2, false)
		}
	})
	awaitHealth()
	under("cut off", proxied, func() {
		c.isolate(1, true)
		c.nodes[1].proxy.areClientsCut.Store(true)
		time.Sleep(length)
	})
	c.isolate(1, false)
	c.nodes[1].proxy.areClientsCut.Store(false)
	awaitHealth()
	kill := func() {
		c.kill(2)
		time.Sleep(length)
	}
	under("killed", direct, kill)
	if *budget > 0 {
		c.start(2)
		c.degradeNetwork(0, 0, 30*time.Millisecond)
		awaitHealth()
		under("60 ms between nodes", direct, func() { time.Sleep(15 * time.Second) }) // until the nodes know it
		under("killed, with 60 ms between nodes", direct, kill)
	}
}

// namedRequest sends one request about a key.
type namedRequest struct {
	name string
	send func(ctx context.Context, key string) error
}

// runOpenLoop starts requests while during runs, and describes their waits. It starts 1,000 per second with -budget,
// and otherwise 250, which do not overload a busy machine.
func runOpenLoop(t *testing.T, requests []namedRequest, during func()) string {
	type wait struct {
		name     string
		at, took time.Duration
	}
	var (
		mu     sync.Mutex
		waits  []wait
		failed = map[string]int{}
		all    sync.WaitGroup
	)
	running, stop := context.WithCancel(t.Context())
	began, interval := time.Now(), 4*time.Millisecond
	if *budget > 0 {
		interval = time.Millisecond
	}
	all.Go(func() {
		for i := 0; running.Err() == nil; i++ {
			r, due := requests[i%len(requests)], time.Duration(i)*interval
			time.Sleep(due - time.Since(began))
			all.Go(func() {
				err := r.send(t.Context(), fmt.Sprint("k", i%997))
				mu.Lock()
				defer mu.Unlock()
				waits = append(waits, wait{r.name, due, time.Since(began) - due})
				if err != nil {
					failed[fmt.Sprintf("%s: %v", r.name, err)]++
				}
			})
		}
	})
	func() {
		defer all.Wait()
		defer stop()
		during()
	}()
	for what, n := range failed {
		t.Errorf("%d requests failed: %s", n, what)
	}
	slices.SortFunc(waits, func(a, b wait) int { return int(a.took.Microseconds() - b.took.Microseconds()) })
	longest := waits[len(waits)-1]
	text := fmt.Sprintf("%d requests, the longest %v (%s)", len(waits), longest.took.Round(time.Millisecond),
		longest.name)
	late := slices.DeleteFunc(waits, func(w wait) bool { return w.at < *budget/2+5*time.Second })
	if len(late) > 100 {
		text += fmt.Sprintf("; p99 after 5 s: %v", late[len(late)*99/100].took.Round(time.Millisecond))
	}
	return text
}

// endpointRequests returns a write, a read and a delete for each bucket type.
func endpointRequests(name string, e endpoint) (all []namedRequest) {
	for _, bucket := range applicationBuckets {
		all = append(all, namedRequest{name + " put in " + bucket, func(ctx context.Context, key string) error {
			return e.write(ctx, bucket+"/"+key, key)
		}}, namedRequest{name + " get in " + bucket, func(ctx context.Context, key string) error {
			_, err := e.read(ctx, bucket+"/"+key)
			return err
		}}, namedRequest{name + " delete in " + bucket, func(ctx context.Context, key string) error {
			return e.write(ctx, bucket+"/"+key, observed.Deleted)
		}})
	}
	return all
}

func nativeRequests(c *client.ClusterClient) []namedRequest {
	all := endpointRequests("Go", nativeEndpoint{c})
	return append(all, namedRequest{"Go batch", func(ctx context.Context, key string) error {
		var b kv.Batch
		b.Put([]byte("siblings/{"+key+"}a"), []byte(key))
		b.Delete([]byte("siblings/{" + key + "}b"))
		_, err := c.Apply(ctx, &b, client.WriteOptions{})
		return err
	}}, namedRequest{"Go increment", func(ctx context.Context, key string) error {
		_, err := c.Add(ctx, []byte("linearizable/counter-"+key), 1, client.WriteOptions{})
		return err
	}})
}

func frontEndRequests(t *testing.T, n *chaosNode) []namedRequest {
	pool := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 256}}
	t.Cleanup(pool.CloseIdleConnections)
	return append(endpointRequests("HTTP", httpEndpoint{pool, n.Ready.HTTP}),
		lineRequest(t, n.Ready.Redis, "SET %s v", "+OK"), lineRequest(t, n.Ready.Redis, "EXISTS %s", ":"),
		lineRequest(t, n.Ready.Redis, "INCR counter-%s", ":"),
		lineRequest(t, n.Ready.Memcached, "set %s 0 0 1\r\nv", "STORED"),
		lineRequest(t, n.Ready.Memcached, "get absent-%s", "END"))
}

// lineRequest sends a command of a text protocol whose reply is one line that begins with want.
func lineRequest(t *testing.T, addr, command, want string) namedRequest {
	idle := make(chan net.Conn, 256)
	t.Cleanup(func() {
		for len(idle) > 0 {
			_ = (<-idle).Close()
		}
	})
	return namedRequest{strings.Fields(command)[0], func(_ context.Context, key string) (err error) {
		var conn net.Conn
		select {
		case conn = <-idle:
		default:
			if conn, err = net.Dial("tcp", addr); err != nil {
				return err
			}
		}
		_, _ = fmt.Fprintf(conn, command+"\r\n", key) // the read reports a failure
		line, err := bufio.NewReaderSize(conn, 256).ReadString('\n')
		if err != nil || !strings.HasPrefix(line, want) {
			_ = conn.Close()
			return fmt.Errorf("%q, %v", line, err)
		}
		select {
		case idle <- conn:
			return nil
		default:
			return conn.Close()
		}
	}}
}
