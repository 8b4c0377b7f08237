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
// of the first node. No request may fail, return a wrong value, or wait for the node: a fault lasts until all requests
// have ended. With -budget, the load of each fault lasts that long.
func TestNoRequestFailsWithItsNode(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the nodes would be too slow")
	for _, size := range []int{3, 5} {
		t.Run(fmt.Sprint(size, " nodes"), func(t *testing.T) { failEachWay(t, size, max(*budget, 2*time.Second)) })
	}
}

// maxFailoverWait allows for a busy machine, but not for the timeouts of a connection or a request. The limit of 250 ms
// is checked in simulated time, by TestFailureOfOneNodeIsInvisible.
const maxFailoverWait = 3 * time.Second

// frontEndFlags give a node the buckets and the ports for frontEndRequests and nativeRequests.
var frontEndFlags = []string{"--buckets", "atomic=linearizable,linearizable=linearizable,lww=lww",
	"--redis", "127.0.0.1:0", "--memcached", "127.0.0.1:0"}

func failEachWay(t *testing.T, size int, length time.Duration) {
	c := emptyChaosCluster(t, drawSeed(t))
	c.Flags = slices.Concat(c.Flags, frontEndFlags)
	c.startListed(size, "kvd")
	awaitHealth := func() { c.retry(func() error { return c.command("health") }) }
	awaitHealth()
	direct, proxied := c.client(0), c.Client(func(addr string) string { return addr }, c.nodes[0].proxy.Addr())
	defer direct.Close()
	defer proxied.Close()
	frontEnds := frontEndRequests(t, c.nodes[0])
	under := func(name string, native *client.ClusterClient, fault func()) {
		prefix := strings.ReplaceAll(name, " ", "-")
		t.Logf("%s: %s", name, runOpenLoop(t, prefix, slices.Concat(frontEnds, nativeRequests(native)), func() {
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
	})
	c.pause(2, false)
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
		c.nodes[1].proxy.AreClientsCut.Store(true)
		time.Sleep(length)
	})
	c.isolate(1, false)
	c.nodes[1].proxy.AreClientsCut.Store(false)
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

// namedRequest sends one request about a key. The requests of a key do not overlap, and step counts them from 0.
type namedRequest struct {
	name string
	send func(ctx context.Context, key string, step int) error
}

// keySession is a key and the number of its next request.
type keySession struct {
	key  string
	step int
}

// sessionsPerRequest is how many keys each kind of request uses at least.
const sessionsPerRequest = 16

// runOpenLoop starts 1,000 requests per second while during runs, and describes their waits.
func runOpenLoop(t *testing.T, prefix string, requests []namedRequest, during func()) string {
	type wait struct {
		name     string
		at, took time.Duration
	}
	var (
		mu     sync.Mutex
		waits  []wait
		failed = map[string]int{}
		idle   = map[string][]keySession{}
		all    sync.WaitGroup
	)
	running, stop := context.WithCancel(t.Context())
	began := time.Now()
	all.Go(func() {
		for i := 0; running.Err() == nil; i++ {
			r, due := requests[i%len(requests)], time.Duration(i)*time.Millisecond
			time.Sleep(due - time.Since(began))
			session := keySession{key: fmt.Sprint(prefix, i)}
			mu.Lock()
			if len(idle[r.name]) >= sessionsPerRequest {
				session, idle[r.name] = idle[r.name][0], idle[r.name][1:]
			}
			mu.Unlock()
			all.Go(func() {
				err := r.send(t.Context(), session.key, session.step)
				mu.Lock()
				defer mu.Unlock()
				waits = append(waits, wait{r.name, due, time.Since(began) - due})
				if err != nil {
					failed[fmt.Sprintf("%s: %v", r.name, err)]++
					return
				}
				idle[r.name] = append(idle[r.name], keySession{session.key, session.step + 1})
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
	if longest.took > maxFailoverWait {
		t.Errorf("a request has waited for more than %v: %s", maxFailoverWait, text)
	}
	late := slices.DeleteFunc(waits, func(w wait) bool { return w.at < *budget/2+5*time.Second })
	if len(late) > 100 {
		text += fmt.Sprintf("; p99 after 5 s: %v", late[len(late)*99/100].took.Round(time.Millisecond))
	}
	return text
}

// endpointRequests returns a cycle of a write, a read, a delete and a read for each bucket type.
func endpointRequests(name string, e endpoint) (all []namedRequest) {
	for _, bucket := range applicationBuckets {
		all = append(all, namedRequest{name + " in " + bucket, func(ctx context.Context, key string, step int) error {
			value := fmt.Sprint("v", step/4)
			if step%4 >= 2 {
				value = observed.Deleted
			}
			if step%2 == 0 {
				return e.write(ctx, bucket+"/"+key, value)
			}
			values, err := e.read(ctx, bucket+"/"+key)
			if err == nil && strings.Join(values, ",") != value {
				return fmt.Errorf("read %q instead of %q", values, value)
			}
			return err
		}})
	}
	return all
}

func nativeRequests(c *client.ClusterClient) []namedRequest {
	all := endpointRequests("Go", nativeEndpoint{c})
	return append(all, namedRequest{"Go batch", func(ctx context.Context, key string, _ int) error {
		var b kv.Batch
		b.Put([]byte("siblings/{"+key+"}a"), []byte(key))
		b.Delete([]byte("siblings/{" + key + "}b"))
		_, err := c.Apply(ctx, &b, client.WriteOptions{})
		return err
	}}, namedRequest{"Go increment", func(ctx context.Context, key string, step int) error {
		sum, err := c.Add(ctx, []byte("linearizable/"+key), 1, client.WriteOptions{})
		if err == nil && sum != int64(step+1) {
			return fmt.Errorf("increment %d has returned %d", step+1, sum)
		}
		return err
	}})
}

func httpOf(t *testing.T, n *chaosNode) httpEndpoint {
	pool := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 256}}
	t.Cleanup(pool.CloseIdleConnections)
	return httpEndpoint{pool, n.Ready.HTTP}
}

func frontEndRequests(t *testing.T, n *chaosNode) []namedRequest {
	return append(endpointRequests("HTTP", httpOf(t, n)),
		lineRequest(t, n.Ready.Redis, "SET KEY a", "+OK", "GET KEY", "$1\r\na",
			"SET KEY b", "+OK", "GET KEY", "$1\r\nb"),
		lineRequest(t, n.Ready.Redis, "INCR KEY", ":ROUND", "EXISTS KEY", ":1"),
		lineRequest(t, n.Ready.Memcached, "get KEY", "END", "set KEY 0 0 1\r\nv", "STORED",
			"get KEY", "VALUE KEY 0 1\r\nv\r\nEND", "delete KEY", "DELETED"))
}

// lineRequest cycles through pairs of a command of a text protocol and its reply. In both, KEY stands for the key, and
// ROUND for the number of the cycle.
func lineRequest(t *testing.T, addr string, exchanges ...string) namedRequest {
	idle := make(chan net.Conn, 256)
	t.Cleanup(func() {
		for len(idle) > 0 {
			_ = (<-idle).Close()
		}
	})
	return namedRequest{strings.Fields(exchanges[0])[0], func(_ context.Context, key string, step int) (err error) {
		at := 2 * step % len(exchanges)
		fill := strings.NewReplacer("KEY", key, "ROUND", fmt.Sprint(1+2*step/len(exchanges))).Replace
		var conn net.Conn
		select {
		case conn = <-idle:
		default:
			if conn, err = net.Dial("tcp", addr); err != nil {
				return err
			}
		}
		_, _ = fmt.Fprint(conn, fill(exchanges[at])+"\r\n") // the read reports a failure
		reply := bufio.NewReaderSize(conn, 256)
		for want := range strings.Lines(fill(exchanges[at+1]) + "\r\n") {
			if line, err := reply.ReadString('\n'); line != want {
				_ = conn.Close()
				return fmt.Errorf("%q instead of %q: %v", line, want, err)
			}
		}
		select {
		case idle <- conn:
			return nil
		default:
			return conn.Close()
		}
	}}
}
