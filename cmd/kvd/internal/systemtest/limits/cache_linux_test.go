package limits

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/hex"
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
	"kvd/replication/ring"
)

var (
	cacheVolume cli.ByteSize
	cacheValue  = flag.Int("cache-value", 2048, "size of the largest value of the cache tests")
	cacheTurns  = flag.Float64("cache-turns", 5, "with -cache-volume, write this many times the space of the cache")
	cacheOther  = flag.Int64("cache-other", 0, "percentage of each volume that an ordinary bucket takes beforehand")
	cacheExt4   = flag.Bool("cache-ext4", false, "give TestCacheOnASmallVolume ext4 volumes instead of a tmpfs")
	redisServer = flag.String("redis-server", "", "path of redis-server; enables TestCacheHitRate")
)

func init() {
	flag.Var(&cacheVolume, "cache-volume", "run all cases of TestCacheOnASmallVolume on volumes of this size")
}

// The sizes of keys and values are distributed uniformly.
const minCacheKey, maxCacheKey, minCacheValue = 40, 200, 50

func meanPairBytes() int64 { return int64(minCacheKey+maxCacheKey+minCacheValue+*cacheValue) / 2 }

// cachePair derives a key, an incompressible value and a TTL from a number. A TTL of 0 means none.
func cachePair(number int) (key string, value []byte, seconds int) {
	r := rand.New(rand.NewPCG(uint64(number), 1))
	keyBytes := minCacheKey + r.IntN(maxCacheKey-minCacheKey+1)
	valueBytes := minCacheValue + r.IntN(*cacheValue-minCacheValue+1)
	data := make([]byte, 0, keyBytes+valueBytes+8)
	for len(data) < keyBytes+valueBytes {
		data = binary.LittleEndian.AppendUint64(data, r.Uint64())
	}
	key = hex.EncodeToString(data[:keyBytes])[:keyBytes]
	return key, data[keyBytes:][:valueBytes], []int{0, 1440, 3600, 7 * 86400}[r.IntN(4)]
}

// cacheClient is a Redis or memcached connection. It names keys by their numbers.
type cacheClient struct {
	*bufio.ReadWriter
	conn    net.Conn
	isRedis bool
}

func dialCache(t *testing.T, addr string, isRedis bool) *cacheClient {
	conn, err := dialTCP(addr)
	must(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return &cacheClient{bufio.NewReadWriter(bufio.NewReader(conn), bufio.NewWriterSize(conn, 64<<10)),
		conn.(net.Conn), isRedis}
}

func (c *cacheClient) line() (string, error) {
	_ = c.conn.SetDeadline(time.Now().Add(hangTimeout))
	if err := c.Flush(); err != nil {
		return "", err
	}
	line, err := c.ReadString('\n')
	return strings.TrimSpace(line), err
}

// set writes keys as one pipeline.
func (c *cacheClient) set(keys []int) error {
	_ = c.conn.SetDeadline(time.Now().Add(hangTimeout))
	for _, number := range keys {
		switch key, value, seconds := cachePair(number); {
		case !c.isRedis:
			fmt.Fprintf(c, "set %s 0 %d %d\r\n%s\r\n", key, seconds, len(value), value)
		case seconds == 0:
			c.command("SET", key, string(value))
		default:
			c.command("SET", key, string(value), "EX", fmt.Sprint(seconds))
		}
	}
	for range keys {
		if line, err := c.line(); err != nil || line != "+OK" && line != "STORED" {
			return fmt.Errorf("set: %q, %v", line, err)
		}
	}
	return nil
}

func (c *cacheClient) command(args ...string) {
	fmt.Fprintf(c, "*%d\r\n", len(args))
	for _, arg := range args {
		fmt.Fprintf(c, "$%d\r\n%s\r\n", len(arg), arg)
	}
}

// missing reads keys as one pipeline, checks their values, and returns those that do not exist.
func (c *cacheClient) missing(t *testing.T, keys []int) (missed []int) {
	for _, number := range keys {
		key, _, _ := cachePair(number)
		if c.isRedis {
			c.command("GET", key)
		} else {
			fmt.Fprintf(c, "get %s\r\n", key)
		}
	}
	for _, number := range keys {
		line, err := c.line()
		if must(t, err); line == "$-1" || line == "END" {
			missed = append(missed, number)
			continue
		}
		key, want, _ := cachePair(number)
		if !strings.HasSuffix(line, fmt.Sprint(len(want))) {
			t.Fatalf("get: %q", line)
		}
		got := make([]byte, len(want)+2)
		if _, err = io.ReadFull(c, got); err == nil && !c.isRedis {
			_, err = c.line()
		}
		if must(t, err); !bytes.HasPrefix(got, want) {
			t.Fatalf("%s has a wrong value", key)
		}
	}
	return missed
}

// spread returns count evenly spaced numbers in [from, to).
func spread(from, to, count int64) (numbers []int) {
	for i := range count {
		numbers = append(numbers, int(from+i*(to-from)/count))
	}
	return numbers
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
	for _, c := range []struct {
		name               string
		nodes, down        int
		isRedis, isDefault bool
	}{
		{"standalone-redis", 1, 0, true, false}, {"standalone-memcached", 1, 0, false, true},
		{"cluster-redis", 3, 0, true, false}, {"cluster-memcached", 3, 0, false, true},
		{"down-redis", 3, 1, true, true}, {"down-memcached", 3, 1, false, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			if cacheVolume == 0 && !c.isDefault {
				t.Skip("needs -cache-volume")
			}
			f := startCacheFill(t, c.nodes, c.down, c.isRedis)
			if f.write(); !t.Failed() {
				f.report()
				f.check()
			}
		})
	}
}

// cacheFill writes more new keys to a cache than its volumes hold.
type cacheFill struct {
	*cluster
	isRedis      bool
	up           []*node
	volume, keys int64
	acknowledged atomic.Int64
	samples      []fillSample  // each has also written one key of another bucket
	slowestOther time.Duration // of those writes
}

type fillSample struct {
	at                         time.Time
	written, evicted, cpuTicks int64
}

func startCacheFill(t *testing.T, nodes, down int, isRedis bool) *cacheFill {
	f := &cacheFill{isRedis: isRedis, volume: cmp.Or(int64(cacheVolume), 24e6)}
	l := limits{memoryBytes: 1024*mib + f.volume, volumeBytes: f.volume, descriptors: 1024, isTmpfs: !*cacheExt4}
	f.cluster = startCluster(t, nodes, l, "--as-cache", "24h")
	if !f.nodes[0].hasVolume {
		t.Skip("needs a small volume")
	}
	for _, n := range f.nodes { // a member serves once the bucket is a cache
		f.dial(n).evictions(t)
	}
	f.awaitLeaders()
	f.fillOtherBucket()
	f.keys = f.volume / meanPairBytes()
	if cacheVolume > 0 {
		f.keys = int64(*cacheTurns * float64(f.keys))
	}
	f.up = f.nodes[:nodes-down]
	for _, n := range f.nodes[nodes-down:] {
		n.Kill()
		f.awaitLeaders()
	}
	return f
}

// fillOtherBucket takes a part of the volumes for an ordinary bucket. From then on, f.volume is the rest.
func (f *cacheFill) fillOtherBucket() {
	const writers, valueBytes = 8, 16_000
	bytes := f.volume * *cacheOther / 100
	var load sync.WaitGroup
	for w := range writers {
		load.Go(func() {
			random, value := rand.NewChaCha8([32]byte{byte(w)}), make([]byte, valueBytes)
			for i := range bytes / writers / valueBytes {
				_, _ = random.Read(value) // never fails
				key := fmt.Appendf(nil, "lww/other/%d/%d", i, w)
				if _, err := f.client.Put(f.t.Context(), key, value, client.WriteOptions{}); err != nil {
					f.t.Errorf("%s: %v", key, err)
					return
				}
			}
		})
	}
	load.Wait()
	f.volume -= bytes
}

// awaitLeaders reads from all partitions, so that elections do not lower the initial write rate.
func (f *cacheFill) awaitLeaders() {
	var keys [][]byte
	seen := map[ring.Partition]bool{}
	for i := 0; len(keys) < ring.Partitions; i++ {
		if key := fmt.Append(nil, "atomic/", i); !seen[ring.PartitionOf(key)] {
			keys = append(keys, key)
			seen[ring.PartitionOf(key)] = true
		}
	}
	must(f.t, kvdtest.Retry(hangTimeout, func() error {
		_, err := f.client.GetAll(f.t.Context(), keys, client.ReadOptions{})
		return err
	}))
}

func (f *cacheFill) dial(n *node) *cacheClient {
	if f.isRedis {
		return dialCache(f.t, n.Ready.Redis, true)
	}
	return dialCache(f.t, n.Ready.Memcached, false)
}

func otherKey(i int) []byte { return fmt.Append(nil, "lww/", i) }

func (f *cacheFill) write() {
	const writers, pipeline = 16, 16
	var next atomic.Int64
	var load sync.WaitGroup
	defer load.Wait()
	var observers []*cacheClient
	for _, n := range f.up {
		observers = append(observers, f.dial(n))
	}
	f.sample(observers)
	for i := range writers {
		conn := f.dial(f.up[i%len(f.up)])
		load.Go(func() {
			for end := next.Add(pipeline); end-pipeline < f.keys && !f.t.Failed(); end = next.Add(pipeline) {
				if err := conn.set(spread(end-pipeline, end, pipeline)); err != nil {
					f.t.Errorf("after %d MB: %v", end*meanPairBytes()/1e6, err)
				}
				f.acknowledged.Add(pipeline)
			}
		})
	}
	for f.acknowledged.Load() < f.keys && !f.t.Failed() {
		time.Sleep(50 * time.Millisecond)
		f.sample(observers)
	}
}

func (f *cacheFill) sample(observers []*cacheClient) {
	key, began := otherKey(len(f.samples)), time.Now()
	if _, err := f.client.Put(f.t.Context(), key, key, client.WriteOptions{TTL: 20 * time.Minute}); err != nil {
		f.t.Errorf("a write to another bucket: %v", err)
	}
	var s fillSample
	if len(f.samples) > 0 {
		f.slowestOther = max(f.slowestOther, time.Since(began))
	}
	for i, n := range f.up {
		s.evicted += observers[i].evictions(f.t)
		s.cpuTicks += n.cpuTicks()
	}
	s.at, s.written = time.Now(), f.acknowledged.Load()
	f.samples = append(f.samples, s)
}

// percentOfVolume converts a number of keys to the share of a volume that they and their values take.
func (f *cacheFill) percentOfVolume(keys int64) int64 { return 100 * keys * meanPairBytes() / f.volume }

// report compares the time before the first eviction with the time after it.
func (f *cacheFill) report() {
	first := slices.IndexFunc(f.samples, func(s fillSample) bool { return s.evicted > 0 })
	if first < 1 {
		f.t.Fatal("no eviction was counted")
	}
	speed := func(from, to fillSample) (perSecond, cpuMicros float64) {
		writes := float64(to.written - from.written)
		return writes / to.at.Sub(from.at).Seconds(), 1e4 * float64(to.cpuTicks-from.cpuTicks) / writes
	}
	before, cpuBefore := speed(f.samples[0], f.samples[first-1])
	after, cpuAfter := speed(f.samples[first-1], f.samples[len(f.samples)-1])
	var live []int64
	for _, s := range f.samples[first:] {
		live = append(live, f.percentOfVolume(s.written-s.evicted))
	}
	slices.Sort(live)
	f.t.Logf("%.0f writes/s before and %.0f while evicting (%.0f%%); CPU time per write %.0f and %.0f µs; "+
		"live data %d%% to %d%% of the volume, median %d%%; slowest write of another bucket %v",
		before, after, 100*after/before, cpuBefore, cpuAfter, live[0], live[len(live)-1], live[len(live)/2],
		f.slowestOther.Round(time.Millisecond))
	if median := live[len(live)/2]; median < 10 || median > 100 {
		f.t.Error("the count of evictions is implausible")
	}
}

func (f *cacheFill) check() {
	t, reader := f.t, f.dial(f.up[0])
	for i := range f.samples {
		if value, err := f.get(string(otherKey(i))); err != nil || !bytes.Equal(value, otherKey(i)) {
			t.Errorf("%s has %q, %v", otherKey(i), value, err)
		}
	}
	const probes = 500
	perVolume := f.volume / meanPairBytes()
	if missed := reader.missing(t, spread(f.keys-perVolume/5, f.keys, probes)); len(missed) > 0 {
		t.Errorf("%d of %d recent keys are missing", len(missed), probes)
	}
	missed := reader.missing(t, spread(f.keys-perVolume, f.keys, probes))
	t.Logf("at the end, reads find live data of %d%% of the volume", 100-100*len(missed)/probes)
	for _, n := range f.up {
		if log, _ := os.ReadFile(n.Log); bytes.Contains(log, []byte("rejecting new data")) {
			t.Logf("the disk of %s was full", n.ID)
		}
	}
	if len(f.up) == len(f.nodes) {
		must(t, kvdtest.Retry(hangTimeout, func() error { return f.Run(f.up[0].Addr, "health") }))
	}
}

// cpuTicks returns the user and system time of the node in hundredths of a second.
func (n *node) cpuTicks() int64 {
	stat, _ := os.ReadFile(fmt.Sprint("/proc/", n.PID, "/stat"))
	fields := bytes.Fields(stat)
	return numberAfter(fields[13], "") + numberAfter(fields[14], "")
}

// TestCacheHitRate gives kvd and Redis the same limit and the same requests.
func TestCacheHitRate(t *testing.T) {
	skipUnlessSelected(t)
	if *redisServer == "" {
		t.Skip("needs -redis-server")
	}
	want := hitRates(t, startRedis(t, fmt.Sprint(hitRateBytes)))
	t.Logf("Redis: %.1f", want)
	for name, nodes := range map[string]int{"standalone": 1, "cluster": 3} {
		t.Run(name, func(t *testing.T) {
			l := limits{memoryBytes: 2048 * mib, volumeBytes: 1000e6, descriptors: 1024, isTmpfs: true}
			c := startCluster(t, nodes, l, "--as-cache", fmt.Sprintf("24h,%dMB", hitRateBytes/1_000_000))
			got := hitRates(t, c.nodes[0].Ready.Redis)
			t.Logf("kvd: %.1f", got)
			for i := range got {
				if got[i] < want[i]-3 {
					t.Errorf("in phase %d, the hit rate is more than 3 points below that of Redis", i)
				}
			}
		})
	}
}

const hitRateBytes = 30_000_000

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

// hitRates reads from ten times as much data as the cache holds, with a Zipfian distribution, and
// writes each key that it misses. It returns the percentage of hits in four phases: while the cache
// fills, when it is full, just after all keys have been replaced with others, and later.
func hitRates(t *testing.T, addr string) (rates [4]float64) {
	// Redis measures recency in seconds, so a key must stay in the cache for several of them.
	const exponent, pipeline, pipelines, perSecond = 0.99, 100, 1200, 12_000
	keys := int(10 * hitRateBytes / meanPairBytes())
	weights := make([]float64, keys+1) // cumulative
	for i := 1; i <= keys; i++ {
		weights[i] = weights[i-1] + math.Pow(float64(i), -exponent)
	}
	c, random := dialCache(t, addr, true), rand.New(rand.NewPCG(1, 2))
	pace, batch := time.Tick(pipeline*time.Second/perSecond), make([]int, pipeline)
	for phase := range rates {
		misses := 0
		for range pipelines {
			<-pace
			for i := range batch {
				rank, _ := slices.BinarySearch(weights, random.Float64()*weights[keys])
				batch[i] = phase/2*keys + rank
			}
			missed := c.missing(t, batch)
			must(t, c.set(missed))
			misses += len(missed)
		}
		rates[phase] = 100 - 100*float64(misses)/(pipeline*pipelines)
	}
	return rates
}
