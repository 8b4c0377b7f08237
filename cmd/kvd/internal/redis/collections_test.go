package redis

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvd/internal/rdb"
	"kvd/cmd/kvprove/testform"
)

const wrongType = "-" + string(errType)

func TestSets(t *testing.T) {
	story(t, dial(t, serve(t, Options{})), `
		SADD s a b c a => :3
		SADD t b c d => :3
		EXPIREAT s 4000000000 => :1
		SADD s e => :1
		SREM s e x => :1
		EXPIRETIME s => :4000000000
		TYPE s => +set
		SMISMEMBER s a x => *[:1 :0]
		SUNION s t none => *["a" "b" "c" "d"]
		SINTER s t => *["b" "c"]
		SINTER s none => *[]
		SDIFF s none t => *["a"]
		SINTERCARD 2 s t LIMIT 1 => :1
		SMOVE s t a => :1
		SMOVE s t a => :0
		SSCAN t 0 MATCH [ab] => *["0" *["b" "a"]]
		SDIFFSTORE s t s => :2
		TTL s => :-1
		SPOP s 5 => *["d" "a"]
		EXISTS s => :0
		SPOP s => nil
		HSET h f v => :1
		SADD h m => `+wrongType+`
		SINTER none h => `+wrongType+`
		HGET t b => `+wrongType+`
		GET t => `+wrongType+`
		SINTERSTORE h t none => :0
		EXISTS h => :0`)
}

func TestSortedSets(t *testing.T) {
	c := dial(t, serve(t, Options{}))
	story(t, c, `
		ZADD z 2 b 1 a 3 c 2 bb => :4
		ZADD z GT CH 1 b 5 a 0 new => :2
		ZADD z NX INCR 1 a => nil
		ZINCRBY z 0.5 c => "3.5"
		ZRANGE z 0 -1 => *["new" "b" "bb" "c" "a"]
		ZRANGE z +inf (2 BYSCORE REV LIMIT 1 1 WITHSCORES => *["c" "3.5"]
		ZREVRANGE z 0 1 => *["a" "c"]
		ZCOUNT z 2 (5 => :3
		ZREVRANK z b WITHSCORE => *[:3 "2"]
		ZMSCORE z a x => *["5" nil]
		ZADD z inf a => :0
		ZINCRBY z -inf a => -ERR resulting score is not a number (NaN)
		ZADD z 1 x nan y => -ERR value is not a valid float
		ZREMRANGEBYSCORE z -inf 2 => :3
		SADD s c x => :2
		ZUNIONSTORE u 2 z s WEIGHTS 0 2 => :3
		ZRANGE u 0 -1 WITHSCORES => *["a" "0" "c" "2" "x" "2"]
		ZRANGEBYLEX u (a [c => *["c"]
		ZINTER 2 z s AGGREGATE MIN WITHSCORES => *["c" "1"]
		ZDIFF 2 z s => *["a"]
		COMMAND GETKEYS ZUNIONSTORE u 2 z s WEIGHTS 0 2 => *["u" "z" "s"]
		ZPOPMAX u 2 => *["x" "2" "c" "2"]
		ZREM u a a => :1
		TYPE u => +none`)
	c.do("HELLO 3")
	story(t, c, `
		ZRANGE z 0 -1 WITHSCORES => *[*["c" ,3.5] *["a" ,inf]]
		ZPOPMIN z => *["c" ,3.5]
		SMEMBERS s => ~["c" "x"]`)
}

func TestLists(t *testing.T) {
	story(t, dial(t, serve(t, Options{})), `
		LPUSHX l a => :0
		LPUSH l b a => :2
		RPUSH l "" a b => :5
		LINSERT l AFTER b c => :6
		LPOS l a RANK -1 COUNT 0 => *[:4 :0]
		LREM l -1 a => :1
		LSET l -1 d => +OK
		LSET l 5 d => -ERR index out of range
		LRANGE l -100 100 => *["a" "b" "c" "" "d"]
		LMOVE l l LEFT RIGHT => "a"
		RPOPLPUSH l m => "a"
		LTRIM l 1 -1 => +OK
		LINDEX l 1 => ""
		RPOP l 9 => *["d" "" "c"]
		LPOP l 1 => nil array
		TYPE m => +list
		ZADD m 1 a => `+wrongType)
}

func TestScoresAreFormattedAsByRedis(t *testing.T) {
	for want, score := range map[string]float64{
		"0": 0, "-3": -3, "0.1": 0.1, "1735689600123.456": 1735689600123.456, "0.000001": 1e-6, "1e-7": 1e-7,
		"1.2345e-5": 1.2345e-5, "4611686018427387904": 1 << 62, "1e+20": 1e20, "9223372036854776000": 1 << 63,
		"-1.5e+300": -1.5e300, "-inf": math.Inf(-1),
	} {
		if got := string(appendScore(nil, score)); got != want {
			t.Errorf("%v is %s, want %s", score, got, want)
		}
	}
}

// send is like do for arguments with any bytes.
func (c *terminal) send(args ...string) string {
	request := fmt.Appendf(nil, "*%d\r\n", len(args))
	for _, arg := range args {
		request = fmt.Appendf(request, "$%d\r\n%s\r\n", len(arg), arg)
	}
	c.Send(string(request))
	return c.reply()
}

// numberedArgs returns args followed by the numbers from first to before end.
func numberedArgs(first, end int, args ...string) []string {
	for i := first; i < end; i++ {
		args = append(args, strconv.Itoa(i))
	}
	return args
}

func TestDumpAndRestore(t *testing.T) {
	c := dial(t, serve(t, Options{}))
	c.send(numberedArgs(0, 5000, "SADD", "large")...)
	for _, create := range []string{`SET k "\x00kvd\x00l"`, "HSET k f v g w", "SADD k a b", "ZADD k 1.5 a -inf b",
		"RPUSH k b a b", "COPY large k"} {
		c.do("DEL k")
		c.do(create)
		quoted := c.do("DUMP k")
		payload, _ := strconv.Unquote(quoted)
		if got := c.send("RESTORE", "k", "0", payload); !strings.HasPrefix(got, "-BUSYKEY") {
			t.Errorf("%s: without REPLACE: %s", create, got)
		}
		if got := c.send("RESTORE", "copy", "100000000", payload, "REPLACE", "IDLETIME", "5"); got != "+OK" {
			t.Fatalf("%s: %s", create, got)
		}
		story(t, c, "EXPIRE copy 99000 GT => :0\nEXPIRE copy 100001 GT => :1\nTYPE copy => "+c.do("TYPE k"))
		if create == "COPY large k" {
			story(t, c, "SINTERCARD 2 copy large => :5000")
		} else {
			story(t, c, "DUMP copy => "+quoted)
		}
	}
	valid := string(rdb.DumpString([]byte("v")))
	for want, args := range map[string][]string{
		"-ERR DUMP payload version or checksum are wrong": {"0", valid[:2] + "w" + valid[3:], "REPLACE"},
		"-ERR Bad data format":                            {"0", string(rdb.DumpList(nil)), "REPLACE"},
		"-ERR Invalid TTL":                                {"-1", valid, "REPLACE"},
	} {
		if got := c.send(append([]string{"RESTORE", "copy"}, args...)...); !strings.HasPrefix(got, want) {
			t.Errorf("%s, want %s", got, want)
		}
	}
	story(t, c, "SCARD copy => :5000")
	c.send("RESTORE", "copy", "1", valid, "REPLACE", "ABSTTL")
	story(t, c, "EXISTS copy => :0")
}

func TestOnlyAListNeedsTheFeatureLevelToGrowBeyondOneValue(t *testing.T) {
	held := storetest.HeldNode(t)
	c := dial(t, start(t, frontend.Options{Store: frontend.Standalone(held), Node: held}, storetest.NewUsers(t)))
	tooLarge := "-ERR " + hashpages.ErrNoListPages.Error()
	large := strings.Repeat("x", 1<<20-20)
	c.send("RPUSH", "l", large)
	c.send("ZADD", "z", "1", large)
	story(t, c, `
		RPUSH other 0123456789 => :1
		LMOVE other l LEFT LEFT => `+tooLarge+`
		LPUSH l 0123456789 => `+tooLarge+`
		ZADD z 2 a => :1
		EVAL "redis.pcall('lmove', 'other', 'l', 'left', 'left') return 1" 0 => `+tooLarge+`
		LLEN other => :1
		LLEN l => :1
		ZCARD z => :2
		ZREMRANGEBYRANK z 0 0 => :1`)
	if got := c.send("RESTORE", "copy", "0", string(rdb.DumpList([][]byte{make([]byte, 1<<20)}))); got != tooLarge {
		t.Errorf("RESTORE: %s", got)
	}
}

func TestCombiningHugeSets(t *testing.T) {
	testform.Slow(t)
	c := dial(t, serve(t, Options{}))
	c.send(numberedArgs(0, 130_000, "SADD", "huge")...)
	tooMany := "-" + formatError(errTooManyMembers)
	story(t, c, `
		SADD small 7 x => :2
		SUNIONSTORE small huge huge => `+tooMany+`
		SINTER huge huge => `+tooMany+`
		ZUNIONSTORE small 2 huge huge => `+tooMany+`
		SINTERCARD 2 huge huge => `+tooMany+`
		SINTERCARD 2 huge huge LIMIT 129999 => `+tooMany+`
		SINTERCARD 2 huge huge LIMIT 100000 => :100000
		SINTERCARD 2 huge huge LIMIT 1 => :1
		SINTER huge huge small => *["7"]
		SDIFF small huge huge => *["x"]`)
}

// The transaction of a standalone node once kept every intermediate value of a key.
func TestTransactionRewritesAListManyTimes(t *testing.T) {
	c := dial(t, serve(t, Options{}))
	c.send("RPUSH", "l", strings.Repeat("x", 50<<10))
	c.Send("MULTI\r\nEXPIREAT l 4000000000\r\n" + strings.Repeat("RPUSH l e\r\n", 1500) + "LSET l 9999 e\r\nEXEC\r\n")
	for range 1503 {
		c.reply()
	}
	if got := c.reply(); !strings.HasSuffix(got, ":1501 -ERR index out of range]") {
		t.Errorf("EXEC ends with %s", got[max(0, len(got)-100):])
	}
	story(t, c, `
		LLEN l => :1501
		EXPIRETIME l => :4000000000`)
}

func TestKeysAndScanInScripts(t *testing.T) {
	c := dial(t, serve(t, Options{}))
	const reset = `EVAL "redis.call('del', 'k1') redis.call('set', 'k9', 1) redis.call('set', 'k2', 2) ` +
		`local all = redis.call('keys', 'k?') table.sort(all) return all" 0`
	if got := c.do(reset); !strings.Contains(got, "databases 16 to 31") {
		t.Errorf("in database 0: %s", got)
	}
	story(t, c, `
		SELECT 17 => +OK
		SET k4 1 => +OK
		SELECT 16 => +OK
		MSET k1 1 k2 1 k3 1 k33 1 other 1 => +OK
		`+reset+` => *["k2" "k3" "k9"]
		DBSIZE => :5
		SADD ks m => :1
		EVAL_RO "return redis.call('scan', 0, 'match', 'k*', 'type', 'set')" 0 => *["0" *["ks"]]
		SELECT 0 => +OK
		DBSIZE => :2
		SELECT 32 => -`+string(errNoDatabase)+`
		SELECT 18 => +OK`)

	c.send(numberedArgs(0, 22_000, "MSET")...)
	const step = `EVAL "local r = redis.call('scan', ARGV[1]) redis.call('del', unpack(r[2])) return r[1]" 0 `
	steps := 1
	for cursor := c.do(step + "0"); cursor != `"0"` && steps < 10; cursor = c.do(step + cursor) {
		steps++
	}
	if left := c.do("DBSIZE"); steps != 3 || left != ":0" {
		t.Errorf("%d steps have left %s keys", steps, left)
	}
}

// A slow script of a standalone node runs without the lock, so another client can write meanwhile.
func TestSlowScriptThatListsKeysMissesNoConcurrentWrite(t *testing.T) {
	d := serve(t, Options{})
	c := dial(t, d)
	story(t, c, "SELECT 16 => +OK\nSET k1 1 => +OK")
	var seen []int
	err := d.executor.Transact(t.Context(), frontend.TxnOptions{IsSlow: true},
		func(txn frontend.Txn) error {
			n := 0
			txn.Keys([]byte("atomic/@kvd/db{16}/k"), func([]byte) bool { n++; return true })
			if seen = append(seen, n); len(seen) == 1 {
				story(t, c, "SET k2 1 => +OK")
			}
			return nil
		})
	if err != nil || fmt.Sprint(seen) != "[1 2]" {
		t.Errorf("the attempts have seen %v keys, %v", seen, err)
	}
}

// Only the last value of a key counts toward the size of a transaction, so that does not limit the
// time for which it blocks other writes.
func TestTransactionCannotSearchWithoutLimit(t *testing.T) {
	c := dial(t, serve(t, Options{}))
	c.send(append([]string{"RPUSH", "l"}, slices.Repeat([]string{strings.Repeat("x", 1<<10)}, 1<<9)...)...)
	c.Send("MULTI\r\nRPUSH l e\r\n" + strings.Repeat("LPOS l e\r\n", 300) + "EXEC\r\n")
	for range 302 {
		c.reply()
	}
	if got := c.reply(); got != "-"+formatError(errTooLarge) {
		t.Errorf("EXEC: %.100s", got)
	}
	story(t, c, `
		EVAL "redis.call('rpush', 'l', 'e') for i = 1, 300 do redis.pcall('lpos', 'l', 'e') end" 0 => -`+
		formatError(errTooLarge)+`
		LLEN l => :512`)
}
