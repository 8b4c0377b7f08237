package frontendtest

import (
	"crypto/sha1"
	"fmt"
	"math"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/node"
	"kvd/replication/ring"
)

// growth is how the work of a command may depend on the size of its collection, string or keyspace.
type growth int

const (
	constant growth = iota
	linear
)

// growthRows has the Redis and memcached commands that use keys. In a row,
//
//   - "A; B" measures B, after A has prepared or restored its keys. "A | B" is a pipeline.
//   - h is a hash, s and s2 are equal sets, z is a sorted set, lex one with equal scores, and l a list. They have
//     $n elements, among them m@ and $middle, but not new@. The set few has ten of those.
//   - v is a long string. The keys k@ are short ones without a hash tag, and c and n are for scratch.
//   - The words in brackets are repeated # times, with a different number for @ each time.
//   - The length of $value and $block is in proportion to #. $fresh is a new number for each run.
var growthRows = map[protocol]map[growth][]string{
	viaRedis: {
		constant: {
			"SET c $value", "GET k@", "MGET [k@]", "MSET [k@ 1]", "MSETEX # [k@ 1] EX 9999",
			"DEL [{t}c@]; MSETNX [{t}c@ 1]", "DEL c; SETNX c $value", "SETEX c 9999 $value",
			"PSETEX c 9999999 $value", "SET c 1; GETSET c $value", "SET c $value; GETDEL c", "GETEX k@ PERSIST",
			"SET c 1; APPEND c $value", "SET c $value; DELEX c IFEQ $value", "SET c $value; DELIFEQ c $value",
			"INCR n", "DECR n", "INCRBY n 2", "DECRBY n 2", "INCRBYFLOAT n 2",

			"EXISTS h s z l [k@]", "TOUCH h s z l [k@]", "MSET [c@ 1]; DEL [c@]", "MSET [c@ 1]; UNLINK [c@]",
			"COPY h c REPLACE; DEL c", "COPY h c REPLACE; SET c 1", "COPY h c REPLACE; RENAME c {t}other",
			"COPY s c REPLACE | DEL {t}other; RENAMENX c {t}other", "TYPE h | TYPE s | TYPE z | TYPE l",
			"EXPIRE h 99999", "PEXPIRE s 99999999", "EXPIREAT z 4000000000", "PEXPIREAT l 4000000000000",
			"TTL h", "PTTL s", "EXPIRETIME z", "PEXPIRETIME l", "EXPIRE h 99999; PERSIST h",
			"MEMORY USAGE h | MEMORY USAGE s | MEMORY USAGE z | MEMORY USAGE l",
			"SCAN 0 COUNT #", "KEYS {t}f*", "KEYS f*", "SCAN 0 MATCH f* COUNT 1000", "SELECT 0",
			"WATCH [{t}c@] | MULTI | [SET {t}c@ 1 |] EXEC",
			"EVAL $reads # [{t}c@]", "EVAL_RO $reads # [{t}c@]", "EVALSHA $digest # [{t}c@]",
			"EVALSHA_RO $digest # [{t}c@]",

			"HDEL h [new@]; HSET h [new@ 1]", "HMSET h [m@ $fresh]", "HDEL h new@; HSETNX h new@ 1",
			"HSET h [new@ 1]; HDEL h [new@]", "HINCRBY h counter 1", "HINCRBYFLOAT h counter 1", "HGET h m@",
			"HMGET h [m@]", "HLEN h", "HEXISTS h m@", "HSTRLEN h m@", "HRANDFIELD h #", "HSCAN h 0 COUNT #",

			"SREM s [new@]; SADD s [new@]", "SADD s [new@]; SREM s [new@]", "SMOVE s2 s m@; SMOVE s s2 m@",
			"SCARD s", "SISMEMBER s m@", "SMISMEMBER s [m@]", "SRANDMEMBER s #", "SSCAN s 0 COUNT #",
			"SINTER s few", "SDIFF few s", "SINTERSTORE c s few", "SDIFFSTORE c few s", "SINTERCARD 2 s few",
			"SINTERCARD 2 s s2 LIMIT #", "SADD s2 [$fresh@]; SPOP s2 #",

			"ZREM z [new@]; ZADD z [@ new@]", "ZADD z [@ new@]; ZREM z [new@]", "ZINCRBY z 1 m@",
			"ZADD z [-1@ new@]; ZPOPMIN z #", "ZADD z [9@ new@]; ZPOPMAX z #",
			"ZADD z [-1@ new@]; ZREMRANGEBYSCORE z -inf (0", "ZADD z -1 new@; ZREMRANGEBYRANK z 0 0",
			"ZADD lex [0 new@]; ZREMRANGEBYLEX lex (n +", "ZCARD z", "ZCOUNT z 5 $n", "ZLEXCOUNT lex (m +",
			"ZSCORE z m@", "ZMSCORE z [m@]", "ZRANK z $middle", "ZREVRANK z $middle", "ZRANDMEMBER z #",
			"ZSCAN z 0 COUNT #", "ZRANGE z 0 #", "ZREVRANGE z 0 #", "ZRANGEBYSCORE z 5 +inf LIMIT 0 #",
			"ZREVRANGEBYSCORE z +inf 5 LIMIT 0 #", "ZRANGEBYLEX lex - + LIMIT 0 #",
			"ZREVRANGEBYLEX lex + - LIMIT 0 #", "ZRANGESTORE c z 0 #",

			"LPOP l #; LPUSH l [new@]", "RPOP l #; RPUSH l [new@]", "LPOP l #; LPUSHX l [new@]",
			"RPOP l #; RPUSHX l [new@]", "LPUSH l [new@]; LPOP l #", "RPUSH l [new@]; RPOP l #",
			"LPUSH l [new@]; LTRIM l # -1", "LSET l 1000 $fresh", "LMOVE l l LEFT RIGHT", "RPOPLPUSH l l", "LLEN l",
			"LINDEX l 1500", "LRANGE l 0 #",
		},
		linear: {
			// A string is one value.
			"GET v", "STRLEN v", "GETRANGE v 0 #", "SUBSTR v 0 #", "GETBIT v 9", "BITCOUNT v", "SETRANGE v 0 $fresh",
			"SETBIT v 9 0; SETBIT v 9 1",

			"KEYS *9", "DBSIZE", "COPY h c REPLACE", "COPY z c REPLACE", "COPY l c REPLACE", "DUMP h", "DUMP z",
			"DUMP l", "RESTORE c 0 $dump REPLACE", "HGETALL h", "HKEYS h", "HVALS h", "SMEMBERS s", "SUNION s s2",
			"SINTER s s2", "SDIFF s s2", "SINTERCARD 2 s s2", "SUNIONSTORE c s s2", "SUNION s [{t}c@x]",
			"ZRANGE z 0 -1", "ZUNION 2 z s", "ZINTER 2 z s", "ZDIFF 2 z s", "ZUNIONSTORE c 2 z s",
			"ZINTERSTORE c 2 z s", "ZDIFFSTORE c 2 z few", "LRANGE l 0 -1", "LPOS l absent",
			"LREM l 0 x; LINSERT l BEFORE $middle x", "LINSERT l BEFORE $middle x; LREM l 0 x",
			"$keyspace; FLUSHDB", "$keyspace; FLUSHALL",
		},
	},
	viaMemcached: {
		constant: {
			"set c 0 0 $block", "delete c; add c 0 0 $block", "replace c 0 0 $block",
			"set c 0 0 $block; append c 0 0 $block", "set c 0 0 $block; prepend c 0 0 $block",
			"cas c 0 0 $versioned", "get [k@]", "gets [k@]", "gat 9999 [k@]", "gats 9999 [k@]", "touch k@ 9999",
			"incr k@ 1", "decr k@ 1", "set c 0 0 $block; delete c", "ms c $block", "mg k@ v", "me k@", "ma k@",
			"ms c $block; md c",
		},
		linear: {"$keyspace; flush_all"},
	},
}

// The usual sizes. Collections of usualElements have pages.
const usualElements, usualKeys, usualRepeats = 3000, 300, 50

const readKeys = "for _, key in ipairs(KEYS) do redis.call('get', key) end"

// work is what the process has counted, for all nodes.
type work [3]float64

var (
	workNames = [len(work{})]string{"allocated bytes", "bytes written to the WAL", "blocks read"}
	// leastWork is what a smaller count stands for. Pools hide small allocations, a page may split, and a tree may
	// gain a level.
	leastWork = work{20 << 10, 6 << 10, 10}
)

// growthBench measures rows on one kind of node.
type growthBench struct {
	t       *testing.T
	engines []*lsm.DB
	conns   map[protocol]*connection
	scale   int // of the data
	fresh   int
}

func (b *growthBench) counts() (w work) {
	time.Sleep(3 * networkTick) // a cluster applies a transaction after its reply
	synctest.Wait()
	for _, db := range b.engines {
		m := db.Metrics()
		w[1] += float64(m.Log.Bytes)
		w[2] += float64(m.Cache.Hits + m.Cache.Misses)
	}
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	w[0] = float64(stats.TotalAlloc)
	return w
}

// word replaces the placeholders in a word of a row.
func (b *growthBench) word(w string, number, repeats int) string {
	value := func() string { return strings.Repeat("v", 100*repeats) }
	switch w {
	case "v", "h", "s", "s2", "few", "z", "lex", "l", "c", "n":
		return "{t}" + w
	case "$n":
		return strconv.Itoa(b.scale * usualElements)
	case "$middle":
		return b.word("m@", b.scale*usualElements/2, repeats)
	case "$value":
		return value()
	case "$block":
		return fmt.Sprintf("%d\r\n%s", len(value()), value())
	case "$versioned":
		b.conns[viaMemcached].call("gets {t}c")
		return fmt.Sprintf("%d %s\r\n%s", len(value()), b.conns[viaMemcached].version, value())
	case "$reads":
		return readKeys
	case "$digest":
		return fmt.Sprintf("%x", sha1.Sum([]byte(readKeys)))
	case "$dump":
		return b.conns[viaRedis].call("DUMP {t}h").text
	}
	if strings.HasPrefix(w, "m@") {
		w = "member-no-@" // long enough for the usual size to need pages
	}
	w = strings.ReplaceAll(w, "$fresh", strconv.Itoa(b.fresh))
	w = strings.ReplaceAll(w, "#", strconv.Itoa(repeats))
	return strings.ReplaceAll(w, "@", fmt.Sprintf("%06d", number))
}

// prepare encodes a pipeline, and returns the function that runs it. Brackets repeat from the number first on.
func (b *growthBench) prepare(p protocol, line string, first, repeats int) (run func()) {
	b.fresh++
	var words []string
	add := func(text string, number int) {
		for w := range strings.FieldsSeq(text) {
			if p == viaMemcached && w == "v" { // a flag
				words = append(words, w)
			} else {
				words = append(words, b.word(w, number, repeats))
			}
		}
	}
	for rest := line; rest != ""; {
		var plain, repeated string
		plain, rest, _ = strings.Cut(rest, "[")
		repeated, rest, _ = strings.Cut(rest, "]")
		add(plain, first)
		for i := range repeats {
			add(repeated, first+i)
		}
	}

	conn := b.conns[p]
	if p == viaMemcached {
		request := strings.Join(words, " ") + "\r\nmn\r\n"
		return func() {
			conn.send(request)
			for reply := ""; reply != "MN"; {
				if reply = conn.readLine(); conn.err != nil || strings.Contains(reply, "ERROR") {
					b.t.Fatalf("%s: %s %v", line, reply, conn.err)
				}
			}
		}
	}

	var request []byte
	commands := 0
	for ; len(words) > 0; commands++ {
		n := slices.Index(append(words, "|"), "|")
		request = fmt.Appendf(request, "*%d\r\n", n)
		for _, w := range words[:n] {
			request = fmt.Appendf(request, "$%d\r\n%s\r\n", len(w), w)
		}
		words = words[min(n+1, len(words)):]
	}
	text := string(request)
	return func() {
		conn.send(text)
		for range commands {
			if failure := skipRedisReply(conn); failure != "" || conn.err != nil {
				b.t.Fatalf("%s, with %d repeats at scale %d: %s %v", line, repeats, b.scale, failure, conn.err)
			}
		}
	}
}

// skipRedisReply returns an error in the reply, if there is one. It does not allocate.
func skipRedisReply(c *connection) (failure string) {
	for left := 1; left > 0; left-- {
		line, err := c.in.ReadSlice('\n')
		if c.err = err; err != nil {
			return ""
		}
		switch text := line[1 : len(line)-2]; line[0] {
		case '-':
			failure = string(text)
		case '*':
			n, _ := strconv.Atoi(string(text))
			left += max(n, 0)
		case '$':
			if n, _ := strconv.Atoi(string(text)); n >= 0 {
				_, c.err = c.in.Discard(n + len("\r\n"))
			}
		}
	}
	return failure
}

func (b *growthBench) fill(line string, total int) {
	const batch = 1000
	for first := 0; first < total; first += batch {
		b.prepare(viaRedis, line, first, min(batch, total-first))()
	}
}

// load creates the data at the current scale, and moves it to SSTables, whose reads are counted.
func (b *growthBench) load() {
	n := b.scale * usualElements
	b.fill("MSET [k@ 1]", b.scale*usualKeys)
	b.fill("SADD few [m@] | MSET [f@ 1] | SCRIPT LOAD $reads", 10)
	b.fill("HSET h [m@ 1] | SADD s [m@] | SADD s2 [m@] | RPUSH l [m@]", n)
	b.fill("ZADD z [@ m@] | ZADD lex [0 m@]", n)
	b.prepare(viaRedis, "SET v $value", 0, n/3)()
	for _, db := range b.engines {
		if err := db.Compact(b.t.Context(), nil, nil); err != nil {
			b.t.Fatal(err)
		}
	}
}

// measure returns the work of a row. Background work and the first use of a pool only add to it, so a row that should
// cost little gets the better of two runs.
func (b *growthBench) measure(r *growthRow, repeats int) work {
	p, row, runs := r.protocol, r.line, map[growth]int{constant: 2, linear: 1}[r.growth]
	least := work{math.Inf(1), math.Inf(1), math.Inf(1)}
	before, line, hasBefore := strings.Cut(row, "; ")
	if !hasBefore {
		before, line = "", row
	}
	for range runs {
		if before == "$keyspace" {
			b.fill("MSET [k@ 1]", b.scale*usualKeys)
		} else if hasBefore {
			b.prepare(p, before, 0, repeats)()
		}
		// The next transactions of a partition replace the large commit record of a copy.
		for i := 0; i < 2 && strings.HasPrefix(before, "COPY"); i++ {
			b.prepare(p, "MSET n $fresh {t}n2 1", 0, 1)()
		}
		run := b.prepare(p, line, 0, repeats)
		began := b.counts()
		run()
		for i, count := range b.counts() {
			least[i] = min(least[i], count-began[i])
		}
	}
	return least
}

// growthRow is a row with its results at the usual and at the tenfold size.
type growthRow struct {
	protocol protocol
	growth   growth
	line     string
	once     [2]work // with # = 1
	repeated [2]work // with # at the same scale as the data
}

// allGrowthRows returns the rows, last those that delete all keys.
func allGrowthRows() []growthRow {
	var rows, flushes []growthRow
	for _, p := range []protocol{viaRedis, viaMemcached} {
		for _, g := range []growth{constant, linear} {
			for _, line := range growthRows[p][g] {
				if row := (growthRow{protocol: p, growth: g, line: line}); strings.HasPrefix(line, "$keyspace") {
					flushes = append(flushes, row)
				} else {
					rows = append(rows, row)
				}
			}
		}
	}
	return append(rows, flushes...)
}

func (b *growthBench) run(f *frontEnds) {
	b.conns = map[protocol]*connection{viaRedis: f.dial(viaRedis), viaMemcached: f.dial(viaMemcached)}
	rows := allGrowthRows()
	for i, scale := range []int{1, 10} {
		b.scale = scale
		b.load()
		for j := range rows {
			r := &rows[j]
			b.measureRow(r, i)
			// Allocations are counted for the whole process, whose memtables and files in memory grow in large steps.
			// Those hit few runs, whereas the cost of a command recurs in each.
			for extra := 0; scale > 1 && extra < 3 && len(b.excesses(r)) > 0; extra++ {
				last := *r
				b.measureRow(r, i)
				r.once[i][0] = min(r.once[i][0], last.once[i][0])
				r.repeated[i][0] = min(r.repeated[i][0], last.repeated[i][0])
			}
		}
	}

	for _, r := range rows {
		for _, excess := range b.excesses(&r) {
			b.t.Error(excess)
		}
	}
}

// measureRow sets the results of a row at the current scale, which has the index i.
func (b *growthBench) measureRow(r *growthRow, i int) {
	r.once[i] = b.measure(r, 1)
	r.repeated[i] = r.once[i]
	if strings.ContainsAny(r.line, "[#") || strings.Contains(r.line, " $v") || strings.Contains(r.line, "$block") {
		r.repeated[i] = b.measure(r, b.scale*usualRepeats)
	}
}

// excesses describes the counts of a row that grow too fast. The factors lie between the growth that is allowed and
// the next worse one: 1, 10 and 100.
func (b *growthBench) excesses(r *growthRow) (found []string) {
	if r.growth == constant {
		found = b.compare(r.line, "the data", r.once, 5, 1)
	}
	return append(found, b.compare(r.line, "the data and the arguments", r.repeated, 25, usualRepeats)...)
}

func (b *growthBench) compare(line, what string, w [2]work, factor, repeats float64) (excesses []string) {
	least := leastWork
	least[2] = max(least[2], repeats) // keys that have been written since load are in no block
	if isCluster := len(b.engines) > 1; isCluster {
		least[0] *= 3 // the members also work in the background
		if slices.Contains([]string{"KEYS", "SCAN", "DBSIZE", "$keyspace;"}, strings.Fields(line)[0]) {
			least[2] = ring.Partitions // with little data, several partitions share a block
		}
	}
	for i, name := range workNames {
		if w[1][i] > factor*max(w[0][i], least[i]) {
			excesses = append(excesses,
				fmt.Sprintf("%s: ten times %s take %.0f %s instead of %.0f", line, what, w[1][i], name, w[0][i]))
		}
	}
	return excesses
}

func TestNoCommandCostsMoreThanItsJob(t *testing.T) {
	testform.Slow(t)
	testform.DisableAssertions(t)
	testform.SkipRace(t, "the race detector empties pools")
	// A flush or a compaction would be counted as the work of a command.
	adjust := func(o *lsm.Options) { o.MemtableBytes, o.CacheBytes = 256<<20, 32<<20 }

	t.Run("standalone", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			o := lsm.Options{FS: vfs.NewMem()}
			adjust(&o)
			db, err := lsm.Open("/db", o)
			if err != nil {
				t.Fatal(err)
			}
			defer db.Close()
			if err := node.InitStandalone(db); err != nil {
				t.Fatal(err)
			}
			if _, err := node.RaiseLevel(db); err != nil {
				t.Fatal(err)
			}
			n := node.New(db, node.Options{})
			store := frontend.Standalone(n)
			defer store.Close()
			f := startFrontEnds(t, frontend.Options{Store: store, Node: n, Bucket: atomicBucket})
			defer f.close()
			(&growthBench{t: t, engines: []*lsm.DB{db}}).run(f)
		})
	})

	t.Run("cluster", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := &simCluster{t: t, memory: 4 << 30, inject: noFaults, net: simnet.New(1),
				processes: make([]*process, 3), adjustEngine: adjust}
			c.bootstrap()
			b := &growthBench{t: t}
			for _, p := range c.processes {
				b.engines = append(b.engines, p.node.Node().DB())
			}
			b.run(c.process(0).frontEnds)
		})
	})
}

func TestEveryCommandHasAGrowth(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		listed := map[protocol][]string{}
		for _, r := range allGrowthRows() {
			measured := r.line[strings.LastIndexByte(r.line, ';')+1:]
			for line := range strings.SplitSeq(measured, "|") {
				name := strings.Fields(strings.Trim(line, " []"))[0]
				listed[r.protocol] = append(listed[r.protocol], strings.ToLower(name))
			}
		}
		tables := commandTables(t)
		for p := range growthRows {
			for _, name := range tables[p] {
				name = strings.ToLower(name)
				if !slices.Contains(listed[p], name) && !slices.Contains(withoutData[p], name) {
					t.Errorf("add the %s command %q to growthRows, or to withoutData", p, name)
				}
			}
		}
	})
}
