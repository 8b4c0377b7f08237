package main

import (
	"context"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/bradfitz/gomemcache/memcache"
	goredis "github.com/redis/go-redis/v9"

	"kvd/cmd/kvprove/testaddr"
	"kvd/cmd/kvprove/udpproxy"
	"kvd/netquic"
)

const (
	// resumeLimit is the longest wait between two successes of a client that the manual promises.
	resumeLimit = 5 * time.Second
	// proxyClientTimeout is that of the manual. HAProxy must act long before it.
	proxyClientTimeout = 15 * time.Second
)

// TestClientsLeaveABadNodeBehindHAProxy runs the configuration of docs/deployment.md.
func TestClientsLeaveABadNodeBehindHAProxy(t *testing.T) {
	if os.Getenv("KVD_TEST_SYSTEM") == "" {
		t.Skip("depends on wall-clock time; set KVD_TEST_SYSTEM=1 to run it")
	}
	if _, err := exec.LookPath("haproxy"); err != nil {
		t.Skip("needs haproxy")
	}
	c := startProxiedCluster(t)
	c.scenario("rolling restart", c.restartAll)
	c.scenario("killed", c.fault(0, (*node).kill, func(x *node) {
		c.must(c.launch(x.process, c.command(x.args[0], x.args[1:]...)))
	}))
	c.scenario("paused", c.fault(1, func(x *node) { c.must(x.Signal(syscall.SIGSTOP)) },
		func(x *node) { c.must(x.Signal(syscall.SIGCONT)) }))
	reconnect := func(*node) { c.cutOff(nil) }
	c.scenario("cut off", c.fault(2, c.cutOff, reconnect))
	c.scenario("cut off during a reload", c.fault(0, func(x *node) {
		c.cutOff(x)
		c.reload()
	}, reconnect))
}

// proxiedCluster is three nodes behind HAProxy. As in the manual, all use the same ports, so each
// has its own loopback address.
type proxiedCluster struct {
	*cluster
	t       *testing.T
	ports   map[string]string // by the name of the flag
	stats   string            // the address of HAProxy's statistics
	haproxy *process
	relays  []*udpproxy.Proxy // in the order of the nodes
	keys    int               // how many counters have been used
}

func (c *proxiedCluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(errors.Join(err, context.Cause(c.ctx)))
	}
}

func startProxiedCluster(t *testing.T) *proxiedCluster {
	c := &proxiedCluster{cluster: new(cluster), t: t, ports: map[string]string{}, stats: testaddr.Free()}
	var err error
	if c.group, err = newGroup(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.close)
	c.build = &build{kvd: filepath.Join(c.dir, "kvd")}
	_, err = output(c.ctx, "../../..", "go", "build", "-buildvcs=false", "-o", c.build.kvd, "./cmd/kvd")
	c.must(err)
	c.trust = []string{"--tls", filepath.Join(c.dir, "tls")}
	_, err = netquic.CreateAuthority(c.trust[1])
	c.must(err)

	replacements := []string{"hard-stop-after 15s", "hard-stop-after 1s"} // shortens the test
	for flag, port := range map[string]string{"redis": "6379", "memcached": "11211", "http": "7480", "admin": "7401"} {
		_, c.ports[flag], _ = net.SplitHostPort(testaddr.Free())
		replacements = append(replacements, port, c.ports[flag])
	}
	var members []string
	for range replicas {
		x := c.addNode()
		relay, err := udpproxy.New(x.listen)
		c.must(err)
		t.Cleanup(relay.Close)
		c.relays = append(c.relays, relay)
		members = append(members, x.id+"="+relay.Addr())
	}
	for i, x := range c.nodes {
		host := fmt.Sprint("127.0.0.", i+2)
		replacements = append(replacements, fmt.Sprint("10.0.0.", i+1), host)
		args := []string{"--cluster", strings.Join(members, ","), "--buckets", "atomic=linearizable"}
		for flag, port := range c.ports {
			args = append(args, "--"+flag, host+":"+port)
		}
		c.must(c.startNode(x, args...))
	}

	manual, err := os.ReadFile("../../../docs/deployment.md")
	c.must(err)
	block := regexp.MustCompile("(?s)```haproxy\n(.*?)```").FindSubmatch(manual)
	if block == nil {
		t.Fatal("the manual has no configuration for HAProxy")
	}
	config := strings.NewReplacer(replacements...).Replace(string(block[1]))
	for _, host := range regexp.MustCompile(`(?m)^\s*(?:bind|server \S+) +(\S+)`).FindAllStringSubmatch(config, -1) {
		if !strings.HasPrefix(host[1], "127.0.0.") {
			t.Fatalf("the test has no loopback address in place of %s", host[1])
		}
	}
	config += "listen stats\n mode http\n bind " + c.stats + "\n stats uri /\n"
	c.must(os.WriteFile(filepath.Join(c.dir, "haproxy.cfg"), []byte(config), 0o600))
	c.haproxy, err = c.start("haproxy", c.command("haproxy", "-db", "-n", "100", "-f", "haproxy.cfg"))
	c.must(err)
	return c
}

// reload replaces the HAProxy process. The old one no longer checks the nodes, so it must not keep
// its clients.
func (c *proxiedCluster) reload() {
	old := c.haproxy
	close(old.expected)
	args := slices.Concat(old.args[1:], []string{"-sf", strconv.Itoa(old.Pid)})
	var err error
	c.haproxy, err = c.start("haproxy-reloaded", c.command("haproxy", args...))
	c.must(err)
	c.await("the old HAProxy process exits", func() bool { return isClosed(old.exited) })
}

// cutOff drops the packets between x and its peers, and restores all other links. x may be nil.
func (c *proxiedCluster) cutOff(x *node) {
	for i, target := range c.nodes {
		for _, peer := range c.nodes {
			link, isCut := c.relays[i].Peer(peer.listen), x == target || x == peer
			link.CutToTarget.Store(isCut)
			link.CutFromTarget.Store(isCut)
		}
	}
}

// stat returns a column of HAProxy's statistics for a node, or "" if HAProxy does not respond yet.
func (c *proxiedCluster) stat(x *node, column string) string {
	response, err := http.Get("http://" + c.stats + "/;csv")
	if err != nil {
		return ""
	}
	defer response.Body.Close()
	rows, err := csv.NewReader(response.Body).ReadAll()
	c.must(err)
	i := slices.IndexFunc(rows, func(row []string) bool { return row[1] == x.id })
	return rows[i][slices.Index(rows[0], column)]
}

// await detects a hang.
func (c *proxiedCluster) await(what string, holds func() bool) {
	c.t.Helper()
	for end := time.Now().Add(2 * time.Minute); !holds(); time.Sleep(50 * time.Millisecond) {
		if c.must(c.ctx.Err()); time.Now().After(end) {
			c.t.Fatalf("timed out waiting until %s", what)
		}
	}
}

func (c *proxiedCluster) awaitHealth() {
	c.t.Helper()
	c.must(retry(c.ctx, c.checkHealth))
	for _, x := range c.nodes {
		c.await("HAProxy uses "+x.id, func() bool { return c.stat(x, "status") == "UP" })
	}
}

// counterClient increments a counter of its own through one connection.
type counterClient struct {
	protocol string

	mu          sync.Mutex
	successes   int
	longestWait time.Duration
	errs        []error
	miscounts   []error // a sum was not the successor of the previous one
}

func (k *counterClient) run(ctx context.Context, increment func() (int64, error)) {
	for sum, last := int64(0), time.Now(); ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
		got, err := increment()
		k.mu.Lock()
		if err != nil {
			k.errs = append(k.errs, err)
		} else {
			if got != sum+1 {
				k.miscounts = append(k.miscounts, fmt.Errorf("%s: the sum %d follows %d", k.protocol, got, sum))
			}
			k.successes++
			k.longestWait = max(k.longestWait, time.Since(last))
			sum, last = got, time.Now()
		}
		k.mu.Unlock()
	}
}

// awaitSuccess waits for an increment that begins after the call.
func (c *proxiedCluster) awaitSuccess(k *counterClient) {
	count := func() int {
		k.mu.Lock()
		defer k.mu.Unlock()
		return k.successes
	}
	before := count()
	c.await("a "+k.protocol+" client succeeds", func() bool { return count() > before+1 })
}

// dial returns a function that increments a new counter.
func (c *proxiedCluster) dial(protocol string) (increment func() (int64, error), connections io.Closer) {
	c.keys++
	addr, key := "127.0.0.1:"+c.ports[protocol], fmt.Sprint("counter", c.keys)
	switch protocol {
	case "redis":
		client := goredis.NewClient(&goredis.Options{Addr: addr, ReadTimeout: proxyClientTimeout})
		return func() (int64, error) { return client.Incr(c.ctx, key).Result() }, client
	case "memcached":
		client := memcache.New(addr)
		client.Timeout = proxyClientTimeout
		c.must(retry(c.ctx, func() error { return client.Set(&memcache.Item{Key: key, Value: []byte("0")}) }))
		return func() (int64, error) {
			sum, err := client.Increment(key, 1)
			return int64(sum), err
		}, client
	}
	client := idleCloser{&http.Client{Transport: new(http.Transport), Timeout: proxyClientTimeout}}
	return func() (int64, error) {
		response, err := client.Post("http://"+addr+"/v1/counter/atomic/"+key, "application/json",
			strings.NewReader("1"))
		if err != nil {
			return 0, err
		}
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		return strconv.ParseInt(strings.TrimSpace(string(body)), 10, 64)
	}, client
}

type idleCloser struct{ *http.Client }

func (c idleCloser) Close() error {
	c.CloseIdleConnections()
	return nil
}

// underLoad calls act while each node has a client of each protocol. It returns the clients when
// all have succeeded again, with an error if one had to wait too long.
func (c *proxiedCluster) underLoad(act func()) (clients []*counterClient, err error) {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	var running sync.WaitGroup
	for _, protocol := range []string{"redis", "memcached", "http"} {
		for range c.nodes { // HAProxy takes the nodes in turn
			k := &counterClient{protocol: protocol}
			increment, connections := c.dial(protocol)
			running.Go(func() {
				defer connections.Close()
				k.run(ctx, increment)
			})
			c.awaitSuccess(k)
			clients = append(clients, k)
		}
	}
	for _, x := range c.nodes {
		c.await(x.id+" has three connections", func() bool { return c.stat(x, "scur") == "3" })
	}
	act()
	for _, k := range clients {
		c.awaitSuccess(k)
	}
	cancel()
	running.Wait()
	for group := range slices.Chunk(clients, len(c.nodes)) {
		var wait time.Duration
		var errs, miscounts int
		for _, k := range group {
			wait, errs, miscounts = max(wait, k.longestWait), errs+len(k.errs), miscounts+len(k.miscounts)
		}
		c.t.Logf("  %s: longest wait %.2f s, %d errors, %d repeated or unacknowledged increments",
			group[0].protocol, wait.Seconds(), errs, miscounts)
		if wait > resumeLimit {
			err = fmt.Errorf("a %s client waited %v", group[0].protocol, wait)
		}
	}
	return clients, err
}

// scenario runs a trial on the healthy cluster.
func (c *proxiedCluster) scenario(name string, trial func() error) {
	c.awaitHealth()
	c.t.Log(name)
	if err := trial(); err != nil {
		c.t.Errorf("%s: %v", name, err)
	}
}

// fault returns a trial in which a node fails until all clients have left it.
func (c *proxiedCluster) fault(index int, begin, end func(*node)) func() error {
	return func() error {
		x := c.nodes[index]
		_, err := c.underLoad(func() {
			begin(x)
			c.await("HAProxy leaves "+x.id, func() bool { return c.stat(x, "status") == "DOWN" })
		})
		end(x)
		return err
	}
}

// restartAll is the trial of a rolling restart. Only go-redis repeats a command after the end of its
// connection, so the other clients may get errors, but not for an increment that was applied.
func (c *proxiedCluster) restartAll() error {
	clients, err := c.underLoad(func() {
		for _, x := range c.nodes {
			c.must(c.restart(x.process))
			c.awaitHealth()
		}
	})
	for _, k := range clients {
		if len(k.miscounts) > 0 || k.protocol == "redis" && len(k.errs) > 0 {
			err = errors.Join(err, errors.Join(k.miscounts...), errors.Join(k.errs...))
		}
	}
	return err
}
