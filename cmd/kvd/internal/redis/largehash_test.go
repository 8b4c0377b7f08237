package redis

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/client"
)

// fill sets the fields f<from> to f<to-1> of a hash to their numbers, padded to a width.
func (c *terminal) fill(key string, from, to, width int) {
	c.T.Helper()
	const perCommand = 500
	for ; from < to; from += perCommand {
		n := min(to-from, perCommand)
		b := fmt.Appendf(nil, "*%d\r\n$4\r\nHSET\r\n$%d\r\n%s\r\n", 2+2*n, len(key), key)
		for i := from; i < from+n; i++ {
			name := "f" + strconv.Itoa(i)
			b = fmt.Appendf(b, "$%d\r\n%s\r\n$%d\r\n%0*d\r\n", len(name), name, width, width, i)
		}
		if c.Send(string(b)); !strings.HasPrefix(c.reply(), ":") {
			c.T.Fatalf("HSET of the fields from %d has failed", from)
		}
	}
}

// eachLargeHash runs a test with the hash {t}h of 400 fields in pages.
func eachLargeHash(t *testing.T, test func(t *testing.T, c *terminal, s frontend.Store)) {
	storetest.EachStore(t, func(t *testing.T, o frontend.Options) {
		if testing.Short() && o.Node == nil {
			t.Skip("the commands that list keys scan every partition")
		}
		c := dial(t, start(t, o, storetest.NewUsers(t)))
		c.fill("{t}h", 0, 400, 40)
		v, err := o.Store.Get(t.Context(), []byte("atomic/{t}h"), client.ReadOptions{})
		if err != nil || !hashpages.IsRoot(v.All[0]) {
			t.Fatalf("the hash has no pages: %v", err)
		}
		test(t, c, o.Store)
	})
}

var fieldNames = regexp.MustCompile(`"f\d+"`)

func distinctNames(reply string) int {
	names := map[string]bool{}
	for _, name := range fieldNames.FindAllString(reply, -1) {
		names[name] = true
	}
	return len(names)
}

func TestLargeHashCommands(t *testing.T) {
	eachLargeHash(t, func(t *testing.T, c *terminal, _ frontend.Store) {
		long := strings.Repeat("x", 3000)
		story(t, c, `
			EXPIRE {t}h 1000 => :1
			HSET {t}h a 1 f7 seven long `+long+` => :2
			HMSET {t}h empty "" => +OK
			HSETNX {t}h a 2 => :0
			HSETNX {t}h b 2 => :1
			HINCRBY {t}h a 4 => :5
			HINCRBYFLOAT {t}h b 0.5 => "2.5"
			HINCRBY {t}h f7 1 => -ERR hash value is not an integer
			HMGET {t}h a none f7 empty long => *["5" nil "seven" "" "`+long+`"]
			HSTRLEN {t}h long => :3000
			HEXISTS {t}h empty => :1
			HDEL {t}h a b a none empty long => :4
			HGET {t}h a => nil
			HLEN {t}h => :400
			TTL {t}h => :1000
			PERSIST {t}h => :1
			TYPE {t}h => +hash
			GET {t}h => -`+string(errType))
		scanned := ""
		for cursor := "0"; scanned == "" || cursor != "0"; {
			reply := c.do("HSCAN {t}h " + cursor)
			cursor, scanned = strings.Split(reply, `"`)[1], scanned+reply
		}
		for command, want := range map[string]int{"HGETALL {t}h": 400, "HKEYS {t}h": 400, "HVALS {t}h": 0,
			"HRANDFIELD {t}h": 1, "HRANDFIELD {t}h 5 WITHVALUES": 5, "HRANDFIELD {t}h 999": 400,
			"HSCAN {t}h 0 MATCH f1? COUNT 999 NOVALUES": 10} {
			if reply := c.do(command); distinctNames(reply) != want || reply[0] == '-' {
				t.Errorf("%s: %d fields, want %d: %.80s", command, distinctNames(reply), want, reply)
			}
		}
		if usage, _ := strconv.Atoi(c.do("MEMORY USAGE {t}h")[1:]); distinctNames(scanned) != 400 || usage < 400*40 {
			t.Errorf("HSCAN has returned %d fields; the memory usage is %d", distinctNames(scanned), usage)
		}
	})
}

func TestLargeHashAsAKey(t *testing.T) {
	eachLargeHash(t, func(t *testing.T, c *terminal, _ frontend.Store) {
		story(t, c, `
			HSET {t}h f1 one => :0
			EXPIRE {t}h 1000 => :1
			COPY {t}h {t}copy => :1
			COPY {t}h other => :1
			HSET {t}h f1 changed => :0
			HGET {t}copy f1 => "one"
			HSET other new 1 => :1
			HLEN other => :401
			TTL other => :1000
			RENAME {t}h {t}copy => +OK
			HGET {t}copy f1 => "changed"
			HLEN {t}h => :0
			MULTI => +OK
			HSET {t}copy f1 a => +QUEUED
			HSET other f1 b => +QUEUED
			HGET other f1 => +QUEUED
			EXEC => *[:0 :0 "b"]
			DBSIZE => :2
			SCAN 0 COUNT 3 MATCH *o*r => *["0" *["other"]]
			SET other v => +OK
			HLEN other => -`+string(errType)+`
			DEL other {t}copy => :2
			HSET {t}copy f2 new => :1
			HGETALL {t}copy => *["f2" "new"]
			KEYS * => *["{t}copy"]
			SET "\x00kvd\x00{1}x" old => +OK
			GET "\x00kvd\x00{1}x" => "old"
			KEYS *x => *["\x00kvd\x00{1}x"]
			DBSIZE => :2
			FLUSHDB => +OK
			DBSIZE => :0`)
	})
}

func TestWatchNoticesAChangeOfAPage(t *testing.T) {
	eachLargeHash(t, func(t *testing.T, c *terminal, _ frontend.Store) {
		story(t, c, `
			WATCH {t}h => +OK
			HSET {t}h f1 `+strings.Repeat("x", 40)+` => :0
			MULTI => +OK
			HDEL {t}h f1 => +QUEUED
			EXEC => nil array`)
	})
}

func TestMissingPageIsNotAMissingField(t *testing.T) {
	eachLargeHash(t, func(t *testing.T, c *terminal, s frontend.Store) {
		var pages [][]byte
		err := s.ScanValues(t.Context(), nil, nil, 0, client.ReadOptions{}, func(key []byte, _ client.Values) error {
			if _, suffix, _ := hashpages.ParsePart(key); len(suffix) > 0 {
				pages = append(pages, []byte(string(key)))
			}
			return nil
		})
		for i := 0; err == nil && i < len(pages); i++ {
			_, err = s.Delete(t.Context(), pages[i], client.WriteOptions{})
		}
		if err != nil {
			t.Fatal(err)
		}
		for _, command := range []string{"HGET {t}h f1", "HEXISTS {t}h f1", "HGETALL {t}h", "HSCAN {t}h 0"} {
			story(t, c, command+" => -ERR "+hashpages.ErrCorrupt.Error())
		}
	})
}

var redisAddr = flag.String("redis-addr", "", "run the benchmarks of hashes and sets against this front end")

// BenchmarkHashField reports the median latency of one client on random fields with values of 16
// bytes. It alternates between the sizes, so that other load affects them alike. It uses a
// standalone node in memory, unless -redis-addr names a running node; the hashes remain there for
// the next run.
func BenchmarkHashField(b *testing.B) {
	c, sizes := benchmarkNode(b)
	for _, size := range sizes {
		key := fmt.Sprint("{benchmark}", size) // one partition leader for all
		has, _ := strconv.Atoi(c.do("HLEN " + key)[1:])
		c.fill(key, has, size, 16)
	}
	c.compareSizes(b, sizes, "HSET {benchmark}%d f%d 0123456789abcdef", "")
	c.compareSizes(b, sizes, "HGET {benchmark}%d f%d", "")
}

// BenchmarkSetMember is like BenchmarkHashField for sets. Each SADD adds a new member.
func BenchmarkSetMember(b *testing.B) {
	c, sizes := benchmarkNode(b)
	for _, size := range sizes {
		key := fmt.Sprint("{benchmark}set", size)
		has, _ := strconv.Atoi(c.do("SCARD " + key)[1:])
		for ; has < size; has += 500 {
			c.send(numberedArgs(has, min(has+500, size), "SADD", key)...)
		}
	}
	c.compareSizes(b, sizes, "SADD {benchmark}set%d new%d", "SREM {benchmark}set%d new%d")
	c.compareSizes(b, sizes, "SISMEMBER {benchmark}set%d %d", "")
}

func benchmarkNode(b *testing.B) (c *terminal, sizes []int) {
	sizes, addr := []int{100, 10_000}, *redisAddr
	if addr == "" {
		addr = serve(b, Options{}).Addr()
	} else {
		sizes = []int{100, 100_000, 1_000_000}
	}
	c = &terminal{storetest.Dial(b, addr)}
	_ = c.SetDeadline(time.Time{}) // filling the largest key takes minutes
	return c, sizes
}

// compareSizes times a command, which is a format for a size and a random number below it. The
// command undo, unless empty, follows each of them and is not timed.
func (c *terminal) compareSizes(b *testing.B, sizes []int, command, undo string) {
	b.Run(strings.Fields(command)[0], func(b *testing.B) {
		times := map[int][]time.Duration{}
		for b.Loop() {
			for _, size := range sizes {
				n, start := rand.IntN(size), time.Now()
				reply := c.do(fmt.Sprintf(command, size, n))
				times[size] = append(times[size], time.Since(start))
				if reply[0] == '-' || reply == "nil" || command[0] == 'S' && reply != ":1" {
					b.Fatal(reply)
				}
				if undo != "" {
					c.do(fmt.Sprintf(undo, size, n))
				}
			}
		}
		b.ReportMetric(0, "ns/op") // omits it: an iteration includes every size, and undo
		for size, all := range times {
			slices.Sort(all)
			b.ReportMetric(float64(all[len(all)/2])/1e3, fmt.Sprintf("µs/%d-elements", size))
		}
	})
}
