package redis

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/node"
)

func padded(i, width int) string { return fmt.Sprintf("%0*d", width, i) }

// addRanked adds the members from one number to before another, each with its number as the score.
func (c *terminal) addRanked(key string, from, to, width int) string {
	args := []string{"ZADD", key}
	for i := from; i < to; i++ {
		args = append(args, strconv.Itoa(i), padded(i, width))
	}
	return c.send(args...)
}

// multi returns the reply to EXEC.
func (c *terminal) multi(lines ...string) string {
	c.Send("MULTI\r\n" + strings.Join(lines, "\r\n") + "\r\nEXEC\r\n")
	for range 1 + len(lines) {
		c.reply()
	}
	return c.reply()
}

func eachServer(t *testing.T, test func(t *testing.T, c *terminal, o frontend.Options)) {
	storetest.EachStore(t, func(t *testing.T, o frontend.Options) {
		test(t, dial(t, start(t, o, storetest.NewUsers(t))), o)
	})
}

func TestSortedSetGrowsBeyondOneValue(t *testing.T) {
	testform.Slow(t)
	eachServer(t, func(t *testing.T, c *terminal, o frontend.Options) {
		const width = 400
		for at := 0; at < 2800; at += 100 {
			c.addRanked("{t}z", at, at+100, width)
		}
		payload, _ := strconv.Unquote(c.do("DUMP {t}z"))
		c.send("RESTORE", "{t}restored", "0", payload)
		story(t, c, `
			EXPIREAT {t}z 4000000000 => :1
			ZADD {t}z 7.5 a 1500.5 b 7.5 b => :2
			COPY {t}z {t}copy => :1
			RENAME {t}copy {t}moved => +OK
			ZDIFF 2 {t}moved {t}restored => *["a" "b"]
			ZREVRANGEBYSCORE {t}z 2000 0 LIMIT 1993 2 => *["b" "a"]
			ZREMRANGEBYSCORE {t}z 8 (2000 => :1992
			ZMSCORE {t}z a `+padded(1000, width)+` => *["7.5" nil]
			ZREVRANK {t}z a => :801
			ZREMRANGEBYRANK {t}z 10 -1 => :800
			ZSCAN {t}z 0 MATCH a => *["0" *["a" "7.5"]]
			EXPIRETIME {t}z => :4000000000
			TYPE {t}moved => +zset
			DEL {t}restored => :1`)
		if o.Node != nil {
			sweeper := hashpages.Sweeper{Store: o.Store, Node: o.Node}
			_, _ = sweeper.Pass(t.Context(), time.Now()) // starts the grace period
			if n, err := sweeper.Pass(t.Context(), time.Now().Add(time.Hour)); n < 1000 || err != nil {
				t.Errorf("the sweeper has deleted %d keys, %v", n, err)
			}
		}
		story(t, c, "ZUNIONSTORE {t}z 1 {t}moved => :2802")
	})
}

func TestTransactionDecodesACollectionOnce(t *testing.T) {
	testform.Slow(t)
	eachServer(t, func(t *testing.T, c *terminal, _ frontend.Options) {
		var lines []string
		for i := range 1000 {
			lines = append(lines, "ZADD {t}z 1 "+padded(i, 400), "EXPIRE {t}z 9999", "LPUSH {t}l "+padded(i, 400))
		}
		if got := c.multi(lines...); !strings.HasSuffix(got, ":1 :1 :1000]") {
			t.Errorf("EXEC: %.100s", got)
		}
		story(t, c, `
			EVAL "for i = 1, 400 do redis.call('zadd', KEYS[1], i, i) redis.call('rpush', '{t}l', i) end" 1 {t}z => nil
			ZCOUNT {t}z 1 inf => :1400
			PERSIST {t}z => :1
			LLEN {t}l => :1400`)
	})
}

// TOUCH makes the transaction save the list. All its versions together exceed the size limit.
func TestRepeatedSavesDoNotMakeATransactionTooLarge(t *testing.T) {
	testform.Slow(t)
	c := dial(t, serve(t, Options{}))
	c.send("RPUSH", "l", strings.Repeat("e", 1_000_000))
	var lines []string
	for range 70 {
		lines = append(lines, "RPUSH l e", "TOUCH l")
	}
	if got := c.multi(lines...); !strings.HasSuffix(got, ":71 :1]") {
		t.Errorf("EXEC: %.100s", got)
	}
}

func TestOtherCommandsSeeBufferedChanges(t *testing.T) {
	eachServer(t, func(t *testing.T, c *terminal, _ frontend.Options) {
		c.do("SELECT 16")
		for lines, want := range map[string]string{
			"GET l; LLEN l":                wrongType + " :2",
			"ZADD l 1 a; COPY l m; LLEN m": wrongType + " :1 :2",
			"DEL l; RPUSH l c":             ":1 :1",
			"EXPIRE l -1; LLEN l":          ":1 :0",
			"EXPIRE l 99; LTRIM l 1 0; TYPE l; RPUSH l c; TTL l":  ":1 +OK +none :1 :-1",
			"EXPIREAT l 4000000000; RPOP l; EXPIRETIME l":         `:1 "b" :4000000000`,
			`EVAL "return redis.call('rpush', 'l', 1)" 0; LLEN l`: ":3 :3",
		} {
			c.do("DEL l m")
			c.do("RPUSH l a")
			if got := c.multi(strings.Split("RPUSH l b; "+lines, "; ")...); got != "*[:2 "+want+"]" {
				t.Errorf("%s: %s, want %s", lines, got, want)
			}
		}
		c.do("ZADD z 1 a")
		c.do(`EVAL "redis.call('zadd', 'z', 2, 'b') redis.pcall('get', 'z') redis.call('zrem', 'z', 'a') error()" 1 z`)
		story(t, c, `ZRANGE z 0 -1 => *["b"]`)
	})
}

// Three single values fit in one commit of a cluster, but their pages do not.
func TestPagesDoNotMakeATransactionTooLarge(t *testing.T) {
	testform.Slow(t)
	eachServer(t, func(t *testing.T, c *terminal, o frontend.Options) {
		c.addRanked("{t}a", 0, 1200, 900)
		story(t, c, `
			ZREMRANGEBYRANK {t}a 1000 -1 => :200
			COPY {t}a {t}b => :1
			COPY {t}a {t}c => :1
			EVAL "for i = 1, 3 do redis.call('zadd', KEYS[i], 1, 'm') end" 3 {t}a {t}b {t}c => nil
			ZADD {t}b 2 m => :0
			ZINTERSTORE {t}d 3 {t}a {t}b {t}c => :1001`)
		v, err := o.Store.Get(t.Context(), []byte("atomic/{t}b"), client.ReadOptions{})
		if err != nil || !hashpages.IsRoot(v.All[0]) {
			t.Errorf("the sorted set has no pages: %v", err)
		}
	})
}

func TestRefusedBatchNamesASizeThatWorks(t *testing.T) {
	testform.Slow(t)
	eachServer(t, func(t *testing.T, c *terminal, o frontend.Options) {
		if o.Cluster == nil {
			t.Skip("a standalone node accepts these batches")
		}
		add := func(from, to int) string {
			args := []string{"SADD", "s"}
			for i := from; i < to; i++ {
				args = append(args, padded(i, 500))
			}
			return c.send(args...)
		}
		for at := 0; at < 8000; at += 500 {
			if got := add(at, at+500); got != ":500" {
				t.Fatalf("at %d members: %s", at, got)
			}
		}
		if got := add(8000, 15_000); !strings.HasSuffix(got, fieldBatchAdvice) {
			t.Errorf("SADD: %s", got)
		}
		if got := c.addRanked("z", 0, 4000, 500); !strings.HasSuffix(got, memberBatchAdvice) {
			t.Errorf("ZADD: %s", got)
		}
		story(t, c, "SCARD s => :8000\nEXISTS z => :0")
	})
}

// serveFromDisk starts a server with the storage of a real node. That of serve has tiny memtables,
// and no cost for the WAL.
func serveFromDisk(b *testing.B) *Server {
	db, err := lsm.Open(b.TempDir(), lsm.Options{})
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = db.Close() })
	if err := node.InitStandalone(db); err != nil {
		b.Fatal(err)
	}
	return serveNode(b, node.New(db, node.Options{}), Options{})
}

// BenchmarkSortedSetAdd measures one round trip of a ZADD that gives a member a random score. That
// costs more than a new member, because it changes two paths of the tree.
func BenchmarkSortedSetAdd(b *testing.B) {
	for _, n := range []int{200, 20_000, 200_000} {
		b.Run(fmt.Sprint("members=", n), func(b *testing.B) {
			c := dial(b, serveFromDisk(b))
			for at := 0; at < n; at += 20_000 {
				c.addRanked("z", at, min(at+20_000, n), 36)
			}
			for b.Loop() {
				score := fmt.Sprint(rand.Float64() * float64(n))
				if got := c.send("ZADD", "z", score, padded(rand.IntN(n), 36)); got != ":0" {
					b.Fatal(got)
				}
			}
		})
	}
}
