package frontendtest

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/node"
	"kvd/replication/ring"
)

// cacheItem is a string, a large hash or a large sorted set.
type cacheItem struct {
	key         string
	read, write []string
	bytes       int64
	ttl         time.Duration // 0 for the default of the cache
}

func newCacheItem(number int) *cacheItem {
	random := rand.New(rand.NewPCG(uint64(number), 1))
	key := fmt.Sprint("item", number)
	item := &cacheItem{key: key}
	switch kind := random.IntN(40); kind {
	case 0:
		item.read, item.write = []string{"hget", key, "0"}, []string{"hset", key}
		for field := range 150 {
			item.write = append(item.write, fmt.Sprint(field), strings.Repeat("v", 300))
		}
	case 1:
		member := strings.Repeat("m", 150)
		item.read, item.write = []string{"zscore", key, member + "0"}, []string{"zadd", key}
		for i := range 150 {
			item.write = append(item.write, fmt.Sprint(i), fmt.Sprint(member, i))
		}
	default:
		item.read, item.write = []string{"get", key}, []string{"set", key, strings.Repeat("v", 1000+random.IntN(6000))}
	}
	if item.bytes = int64(len(strings.Join(item.write, ""))); item.write[0] == "zadd" {
		item.bytes *= 2 // each member is in a page and in the tree
	}
	if random.IntN(20) == 0 {
		item.ttl = 20 * time.Second
	}
	return item
}

// lruModel is an exact LRU cache, which removes expired items first.
type lruModel struct {
	size    int64
	order   []*cacheItem // the least recently used first
	written map[*cacheItem]time.Time
	isFull  bool
}

func (m *lruModel) remove(item *cacheItem) (existed bool) {
	before := len(m.order)
	m.order = slices.DeleteFunc(m.order, func(other *cacheItem) bool { return other == item })
	return len(m.order) < before
}

// use reads an item, and writes it after a miss.
func (m *lruModel) use(item *cacheItem) (isHit bool) {
	m.order = slices.DeleteFunc(m.order, func(i *cacheItem) bool {
		return i.ttl > 0 && time.Since(m.written[i]) >= i.ttl
	})
	if isHit = m.remove(item); !isHit {
		m.written[item] = time.Now()
	}
	m.order = append(m.order, item)
	var bytes int64
	for _, i := range m.order {
		bytes += i.bytes
	}
	for ; bytes > m.size; m.order = m.order[1:] {
		bytes -= m.order[0].bytes
		m.isFull = true
	}
	return isHit
}

// cacheComparison sends the same requests to a cache and to a model.
type cacheComparison struct {
	*cacheRig
	model  lruModel
	random *rand.Rand
	ranks  *rand.Zipf
	items  map[string]*cacheItem
	logins []string // written once, and read in every round

	reads, hits, modelHits int
	minimum, maximum       int64 // bytes of the live items in the full cache
}

func (c *cacheComparison) call(conn *connection, args ...string) redisValue {
	reply := conn.redis(args...)
	if reply.marker == '-' || conn.err != nil {
		c.t.Fatalf("%s %s: %s, %v", args[0], args[1], reply.text, conn.err)
	}
	return reply
}

// runRounds uses the given node. Each round replaces about 3% of the cache.
func (c *cacheComparison) runRounds(node, rounds int) {
	conn := c.nodes[node].dial(viaRedis)
	for range rounds {
		c.call(conn, append([]string{"mget"}, c.logins...)...)
		for range 30 {
			c.useItem(conn)
			time.Sleep(10 * time.Millisecond)
		}
		if c.model.isFull {
			bytes := c.liveBytes(node)
			c.minimum, c.maximum = min(c.minimum, bytes), max(c.maximum, bytes)
		}
	}
}

func (c *cacheComparison) useItem(conn *connection) {
	number := int(c.ranks.Uint64())
	key := fmt.Sprint("item", number)
	if c.items[key] == nil {
		c.items[key] = newCacheItem(number)
	}
	item := c.items[key]
	if isCollection := item.read[0] != "get"; c.random.IntN(30) == 0 || isCollection && c.random.IntN(4) == 0 {
		c.call(conn, "del", key)
		c.model.remove(item)
		return
	}
	if c.reads++; c.model.use(item) {
		c.modelHits++
	}
	if c.call(conn, item.read...).text != "nil" {
		c.hits++
		return
	}
	if c.call(conn, item.write...); item.ttl > 0 {
		c.call(conn, "pexpire", key, fmt.Sprint(item.ttl.Milliseconds()))
	}
}

// liveBytes scans the storage of a node, which does not count as a use of the keys.
func (c *cacheComparison) liveBytes(i int) (bytes int64) {
	c.must(c.nodes[i].node.Storage().Scan(c.t.Context(), []byte("atomic/item"), func(k node.StoredKey) {
		if k.Expires > time.Now().UnixMilli() {
			bytes += c.items[string(k.Key[len("atomic/"):])].bytes
		}
	}))
	return bytes
}

func TestCacheFollowsModelOfLRU(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "it is long, and the other tests of caches run the same goroutines")
	const size, logins = 3_000_000, 100
	onCaches(t, 3, ring.Cache{TTL: time.Hour, Bytes: size}, func(r *cacheRig) {
		random := rand.New(rand.NewPCG(testform.Seed(r.t), 4))
		c := &cacheComparison{cacheRig: r, random: random, ranks: rand.NewZipf(random, 1.05, 20, 10_000),
			model: lruModel{size: size, written: map[*cacheItem]time.Time{}},
			items: map[string]*cacheItem{}, minimum: size}
		for i := range logins {
			c.logins = append(c.logins, fmt.Sprint("login", i))
			r.put("atomic/"+c.logins[i], "1", 0)
		}
		c.runRounds(0, 40)
		for i := range 3 {
			node := i % len(r.nodes)
			restart := r.crash(node)
			if r.cluster != nil {
				c.runRounds((node+1)%len(r.nodes), 8)
			}
			restart()
			c.runRounds(node, 40/len(r.nodes))
		}
		survivors, _ := r.stored("atomic/login")
		rate, want := 100*float64(c.hits)/float64(c.reads), 100*float64(c.modelHits)/float64(c.reads)
		r.t.Logf("hit rate %.1f%%, in the model %.1f%%; %d of %d logins remain; %d%% to %d%% of the size in use",
			rate, want, survivors, logins, 100*c.minimum/size, 100*c.maximum/size)
		if rate < want-3 || survivors < logins*99/100 || c.minimum < size*75/100 || c.maximum > size*120/100 {
			r.t.Error("the cache differs too much from the model")
		}
	})
}
