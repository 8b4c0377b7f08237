package redis

import (
	"fmt"
	"maps"
	"runtime"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/budget"
)

// exec runs commands as a transaction, and returns the reply to EXEC.
func (c *terminal) exec(commands string) string {
	go c.Send("MULTI\r\n" + commands + "EXEC\r\n")
	for range 1 + strings.Count(commands, "\n") {
		c.reply()
	}
	return c.reply()
}

func TestSmallEditsOfAStringDoNotCopyIt(t *testing.T) {
	testform.Slow(t)
	for _, bucket := range []string{"", asCluster} {
		c := dial(t, serve(t, Options{Bucket: bucket, Memory: budget.NewMemory(39 << 20)}))
		for _, edit := range []string{"APPEND k 0123456789\r\n", "SETBIT k 77 1\r\n", "SETRANGE k 5 abc\r\n",
			"APPEND k x\r\nSTRLEN k\r\n", "SETBIT k 9 1\r\nEXPIRE k 1000\r\n",
			`EVAL "for i = 1, 3000 do redis.call('append', KEYS[1], i) end" 1 k`} {
			c.send("SET", "k", strings.Repeat("v", 1<<20))
			commands := edit + "\r\n"
			if !strings.HasPrefix(edit, "EVAL") {
				commands = strings.Repeat(edit, 3000)
			}

			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			reply := c.exec(commands)
			runtime.ReadMemStats(&after)
			if size := after.TotalAlloc - before.TotalAlloc; strings.Contains(reply, "-") || size > 100<<20 {
				t.Errorf("bucket %q, %q: %.100s after %d MiB", bucket, edit, reply, size>>20)
			}
		}
	}
}

func TestEditInPlaceChangesOnlyItsOwnKey(t *testing.T) {
	eachStore(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		for commands, want := range map[string]string{
			"COPY {t}a {t}b;SETRANGE {t}a 0 X":                                   `"Xb" "ab"`,
			"COPY {t}a {t}b;APPEND {t}a X;APPEND {t}b Y":                         `"abX" "abY"`,
			"RENAME {t}a {t}b;SETRANGE {t}a 1 X;SETBIT {t}b 6 1":                 `"\x00X" "cb"`,
			"SET {t}a cd;SETRANGE {t}a 0 X":                                      `"Xd" nil`,
			`EVAL "redis.call('copy', '{t}a', '{t}b')" 1 {t}a;SETRANGE {t}a 0 X`: `"Xb" "ab"`,

			`SETRANGE {t}a 0 "\x00kvd\x00h";SETRANGE {t}a 5 l`: `"\x00kvd\x00l" nil`,
		} {
			c.exec("DEL {t}a {t}b\r\nAPPEND {t}a a\r\nAPPEND {t}a b\r\n" +
				strings.ReplaceAll(commands, ";", "\r\n") + "\r\n")
			story(t, c, "MGET {t}a {t}b => *["+want+"]")
		}
	})
}

func TestPatternCannotTakeTheProductOfTwoLengths(t *testing.T) {
	testform.Slow(t)
	c := dial(t, serve(t, Options{}))
	name := strings.Repeat("a", 200_000)
	c.do("SELECT 16")
	c.send("HSET", "h", name, "1")
	c.send("SADD", "s", name)
	c.send("ZADD", "z", "1", name)
	for i := range 3 {
		c.send("SET", fmt.Sprint(name[:60_000], i), "1")
	}

	inTransaction := [][]string{{"HSCAN", "h", "0", "MATCH"}, {"SSCAN", "s", "0", "MATCH"},
		{"ZSCAN", "z", "0", "MATCH"}, {"EVAL", "return redis.call('keys', ARGV[1])", "0"}}
	for _, args := range append(inTransaction, []string{"KEYS"}, []string{"SCAN", "0", "MATCH"},
		[]string{"CONFIG", "GET"}) {
		for _, long := range []string{"*" + name[:maxSearchedBytes], "x[" + name + "]"} {
			if got := c.send(append(args, long)...); !strings.Contains(got, string(errLongPattern)) {
				t.Errorf("%s %.9s: %.100s", args[0], long, got)
			}
		}
		for _, harmless := range []string{`\[?` + name[:9000] + "*", strings.Repeat("*", 9000) + "b"} {
			if got := c.send(append(args, harmless)...); got[0] == '-' {
				t.Errorf("%s %.9s: %.100s", args[0], harmless, got)
			}
		}
	}
	for _, args := range inTransaction {
		if got := c.send(append(args, "*["+name[:1000]+"]b")...); !strings.Contains(got, string(errSlowPattern)) {
			t.Errorf("%s: %.100s", args[0], got)
		}
	}
}

func TestErrorsQuoteOnlyAShortPieceOfInput(t *testing.T) {
	testform.Slow(t)
	d := serve(t, Options{})
	long := strings.Repeat("x", 70_000)
	for _, name := range append(slices.Sorted(maps.Keys(commands)), long) {
		for _, args := range [][]string{{long}, {long, long}, {"2", long}, {"k", "1", long}, {long, long, long},
			{"k", long, long, long}} {
			c := dial(t, d)
			if got := c.send(append([]string{name}, args...)...); got[0] == '-' && len(got) > 400 {
				t.Errorf("%.20s: %d bytes: %.100s", name, len(got), got)
			}
			_ = c.Close()
		}
	}
}

// Adding such a number once took 250 MB, and printing it did not end.
func TestIncrementWithAHugeNegativeExponent(t *testing.T) {
	story(t, dial(t, serve(t, Options{})), `
		INCRBYFLOAT k 1e-4000 => "0"
		INCRBYFLOAT k 1.5 => "1.5"
		INCRBYFLOAT k -1e-400 => "1.5"
		INCRBYFLOAT k 1e-600000000 => -`+string(errNoFloat)+`
		HINCRBYFLOAT h f 1e-5000 => -`+string(errNoFloat)+`
		SET k 1e-600000000 => +OK
		INCRBYFLOAT k 1 => -`+string(errNoFloat))
}
