package limits

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testaddr"
	"kvd/replication/client"
)

var (
	cacheWrites cli.ByteSize
	cacheValue  = flag.Int("cache-value", 60_000, "size of the values of TestCacheOnASmallVolume")
	cacheFlags  = flag.String("cache-flags", "", "more flags for its nodes, such as --separate-values")
	cacheExt4   = flag.Bool("cache-ext4", false, "give its nodes ext4 volumes instead of a tmpfs")
	redisServer = flag.String("redis-server", "", "path of redis-server; enables TestCacheHitRate")
)

func init() {
	flag.Var(&cacheWrites, "cache-writes", "data that TestCacheOnASmallVolume writes, to volumes "+
		"of a twentieth of that size, and at least 50 MB (default 100MB)")
}

// cacheClient is a Redis or memcached connection. The value of a key is derived from its number.
type cacheClient struct {
	*bufio.ReadWriter
	conn    net.Conn
	isRedis bool
	value   []byte
}

func dialCache(t *testing.T, addr string, isRedis bool, valueBytes int) *cacheClient {
	conn, err := dialTCP(addr)
	must(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return &cacheClient{bufio.NewReadWriter(bufio.NewReader(conn), bufio.NewWriterSize(conn, 64<<10)),
		conn.(net.Conn), isRedis, make([]byte, valueBytes)}
}

// valueOf returns incompressible data that is valid until the next call.
func (c *cacheClient) valueOf(key int) []byte {
	r := rand.NewPCG(uint64(key), 1)
	for i := 0; i+8 <= len(c.value); i += 8 {
		binary.LittleEndian.PutUint64(c.value[i:], r.Uint64())
	}
	return c.value
}

func cacheKey(key int) string { return fmt.Sprintf("k%x", uint32(key)*2654435761) }

func (c *cacheClient) line() (string, error) {
	_ = c.conn.SetDeadline(time.Now().Add(hangTimeout))
	if err := c.Flush(); err != nil {
		return "", err
	}
	line, err := c.ReadString('\n')
	return strings.TrimSpace(line), err
}

// set writes count keys from first on, as one pipeline and without a TTL.
func (c *cacheClient) set(first, count int) error {
	_ = c.conn.SetDeadline(time.Now().Add(hangTimeout))
	for key := first; key < first+count; key++ {
		if name := cacheKey(key); c.isRedis {
			fmt.Fprintf(c, "*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n", len(name), name, len(c.value))
		} else {
			fmt.Fprintf(c, "set %s 0 0 %d\r\n", name, len(c.value))
		}
		_, _ = c.Write(c.valueOf(key)) // Flush returns the error
		_, _ = c.WriteString("\r\n")
	}
	for range count {
		if line, err := c.line(); err != nil || line != "+OK" && line != "STORED" {
			return fmt.Errorf("set: %q, %v", line, err)
		}
	}
	return nil
}

// get reports whether a key exists, and fails if it has a wrong value.
func (c *cacheClient) get(key int) (isHit bool, err error) {
	fmt.Fprintf(c, "get %s\r\n", cacheKey(key))
	line, err := c.line()
	if err != nil || line == "$-1" || line == "END" {
		return false, err
	}
	if !strings.HasSuffix(line, fmt.Sprint(len(c.value))) {
		return false, fmt.Errorf("get: %q", line)
	}
	got := make([]byte, len(c.value)+2)
	if _, err = io.ReadFull(c, got); err == nil && !c.isRedis {
		_, err = c.line()
	}
	if err == nil && !bytes.HasPrefix(got, c.valueOf(key)) {
		err = fmt.Errorf("%s has a wrong value", cacheKey(key))
	}
	return true, err
}

// evictions returns the node's count from INFO or stats.
func (c *cacheClient) evictions(t *testing.T) int64 {
	request, label := "stats", "STAT evictions"
	if c.isRedis {
		request, label = "INFO stats", "evicted_keys:"
	}
	fmt.Fprintf(c, "%s\r\n", request)
	for {
		line, err := c.line()
		must(t, err)
		if strings.HasPrefix(line, label) {
			return numberAfter([]byte(line), label)
		}
	}
}

func TestCacheOnASmallVolume(t *testing.T) {
	skipUnlessSelected(t)
	for _, nodes := range []int{1, 3} {
		for _, protocol := range []string{"redis", "memcached"} {
			t.Run(fmt.Sprint(nodes, "-", protocol), func(t *testing.T) {
				if cacheWrites == 0 && (nodes == 1) != (protocol == "memcached") {
					t.Skip("needs -cache-writes")
				}
				fillCache(t, nodes, protocol == "redis")
			})
		}
	}
}

func fillCache(t *testing.T, nodes int, isRedis bool) {
	const writers, durableKeys = 16, 200
	total := cmp.Or(int64(cacheWrites), 100e6)
	l := limits{memoryBytes: 1536 * mib, volumeBytes: max(total/20, 50e6), descriptors: 1024, isTmpfs: !*cacheExt4}
	c := startCluster(t, nodes, l, append(strings.Fields(*cacheFlags), "--as-cache", "24h")...)
	if !c.nodes[0].hasVolume {
		t.Skip("needs a small volume")
	}
	dial := func(n *node) *cacheClient {
		addr := map[bool]string{true: n.Ready.Redis, false: n.Ready.Memcached}[isRedis]
		return dialCache(t, addr, isRedis, *cacheValue)
	}
	for _, n := range c.nodes { // a member serves once the bucket is a cache
		dial(n).evictions(t)
	}
	// These keys expire before all keys of the cache, so they come first in the expiry index.
	durable := func(i int) []byte { return fmt.Append(nil, "lww/", i) }
	putDurable := func(i int) error {
		_, err := c.client.Put(t.Context(), durable(i), durable(i), client.WriteOptions{TTL: 12 * time.Hour})
		return err
	}
	must(t, kvdtest.Retry(hangTimeout, func() error { return putDurable(0) }))

	keys, pipeline := int(total) / *cacheValue, max(min(64_000 / *cacheValue, 32), 1)
	var next, slowest, peak atomic.Int64
	var load sync.WaitGroup
	began := time.Now()
	for i := range writers {
		conn := dial(c.nodes[i%nodes])
		load.Go(func() {
			for !t.Failed() {
				first, sent := int(next.Add(int64(pipeline)))-pipeline, time.Now()
				if first >= keys {
					return
				}
				if err := conn.set(first, pipeline); err != nil {
					t.Errorf("after %d MB: %v", first**cacheValue/1e6, err)
				}
				slowest.Store(max(slowest.Load(), int64(time.Since(sent))))
			}
		})
	}
	load.Go(func() {
		for i := 1; i < durableKeys && !t.Failed(); time.Sleep(50 * time.Millisecond) {
			peak.Store(max(peak.Load(), c.nodes[0].usage().diskBytes))
			for ; i < durableKeys && int64(i*keys) <= next.Load()*durableKeys; i++ {
				if err := putDurable(i); err != nil {
					t.Errorf("a write to another bucket: %v", err)
				}
			}
		}
	})
	load.Wait()
	took := time.Since(began)
	if t.Failed() {
		return
	}

	for i := range durableKeys {
		if value, err := c.get(string(durable(i))); err != nil || !bytes.Equal(value, durable(i)) {
			t.Errorf("%s has %q, %v", durable(i), value, err)
		}
	}
	// The keys expire in the order of their writes, so the cache must have the latest.
	reader, recent := dial(c.nodes[0]), int(l.volumeBytes)/20 / *cacheValue
	for key := keys - 1; key >= keys-recent; key -= recent/50 + 1 {
		if isHit, err := reader.get(key); err != nil || !isHit {
			t.Fatalf("key %d of %d is missing: %v", key, keys, err)
		}
	}
	var evicted, cpuTicks, refusals int64
	for _, n := range c.nodes {
		evicted += dial(n).evictions(t)
		cpuTicks += n.cpuTicks()
		log, _ := os.ReadFile(n.Log)
		refusals += int64(bytes.Count(log, []byte("rejecting new data")))
	}
	held := (next.Load() - writers*int64(pipeline) - evicted) * int64(*cacheValue)
	if held > l.volumeBytes || held < l.volumeBytes/10 {
		t.Errorf("by the count of evictions, the cache holds %d MB", held/1e6)
	}
	t.Logf("%d MB in %.0f s, with %d s of CPU time; slowest write %.1f s; %d keys evicted, %d MB held; "+
		"peak disk use %d MB; a disk was full %d times", total/1e6, took.Seconds(), cpuTicks/100,
		time.Duration(slowest.Load()).Seconds(), evicted, held/1e6, peak.Load()/1e6, refusals)
	must(t, kvdtest.Retry(hangTimeout, func() error { return c.Run(c.nodes[0].Addr, "health") }))
}

// cpuTicks returns the user and system time of the node in hundredths of a second.
func (n *node) cpuTicks() int64 {
	stat, _ := os.ReadFile(fmt.Sprint("/proc/", n.PID, "/stat"))
	fields := bytes.Fields(stat)
	return numberAfter(fields[13], "") + numberAfter(fields[14], "")
}

// TestCacheHitRate reads 5 GB of keys with a Zipfian distribution, and writes each key that it misses.
func TestCacheHitRate(t *testing.T) {
	skipUnlessSelected(t)
	if *redisServer == "" {
		t.Skip("needs -redis-server")
	}
	kvd := func(volumeBytes int64, cache string) func(*testing.T) string {
		l := limits{memoryBytes: 1024*mib + volumeBytes, volumeBytes: volumeBytes, descriptors: 1024, isTmpfs: true}
		return func(t *testing.T) string { return startCluster(t, 1, l, "--as-cache", cache).nodes[0].Ready.Redis }
	}
	redis := func(maxMemory string) func(*testing.T) string {
		return func(t *testing.T) string { return startRedis(t, maxMemory) }
	}
	for _, server := range []struct {
		name  string
		start func(*testing.T) string
	}{
		{"kvd-volume-500MB", kvd(500e6, "24h")},
		{"kvd-size-500MB", kvd(4000e6, "24h,500MB")}, {"redis-500MB", redis("500m")},
		{"kvd-size-50MB", kvd(4000e6, "24h,50MB")}, {"redis-50MB", redis("50m")},
	} {
		t.Run(server.name, func(t *testing.T) { t.Logf("hit rate %.1f%%", 100*hitRate(t, server.start(t))) })
	}
}

func startRedis(t *testing.T, maxMemory string) (addr string) {
	addr = testaddr.Free()
	host, port, _ := net.SplitHostPort(addr)
	cmd := exec.CommandContext(t.Context(), *redisServer, "--bind", host, "--port", port, "--save", "",
		"--maxmemory", maxMemory, "--maxmemory-policy", "allkeys-lru", "--dir", t.TempDir())
	must(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // it has been killed
	must(t, kvdtest.Retry(hangTimeout, func() error {
		conn, err := dialTCP(addr)
		if err == nil {
			err = conn.Close()
		}
		return err
	}))
	return addr
}

// hitRate measures the second half of the requests. The first half fills the cache.
func hitRate(t *testing.T, addr string) float64 {
	const valueBytes, keys, exponent, clients, requests = 30_000, 166_667, 0.99, 8, 16_000
	weights := make([]float64, keys+1) // cumulative
	for i := 1; i <= keys; i++ {
		weights[i] = weights[i-1] + math.Pow(float64(i), -exponent)
	}
	var hits atomic.Int64
	var load sync.WaitGroup
	errs := make([]error, clients)
	for i := range clients {
		c, random := dialCache(t, addr, true, valueBytes), rand.New(rand.NewPCG(uint64(i), 2))
		load.Go(func() {
			for n := 0; n < requests && errs[i] == nil; n++ {
				key, _ := slices.BinarySearch(weights, random.Float64()*weights[keys])
				var isHit bool
				if isHit, errs[i] = c.get(key); errs[i] == nil && !isHit {
					errs[i] = c.set(key, 1)
				} else if n >= requests/2 {
					hits.Add(1)
				}
			}
		})
	}
	load.Wait()
	must(t, errors.Join(errs...))
	return float64(hits.Load()) / (clients * requests / 2)
}
