package script

import (
	"errors"
	"fmt"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/cmd/kvprove/testform"
)

// echoHost replies to a command with its second argument, taken as RESP. The command "fail" aborts the script.
type echoHost struct{ onCall func() }

var errStore = errors.New("the store has failed")

func (h echoHost) Call(args [][]byte, _ bool, _ Memory) ([]byte, error) {
	if h.onCall != nil {
		h.onCall()
	}
	w := resp.Writer{}
	switch string(args[0]) {
	case "fail":
		return nil, errStore
	case "raw":
		return args[len(args)-1], nil
	}
	w.Bulk(args[len(args)-1])
	return w.Out, nil
}

func (echoHost) Confirm() error { return nil }

func (echoHost) Allows([][]byte) (bool, bool) { return true, true }

var testLimits = Limits{Time: time.Minute, Bytes: 1 << 20}

// run returns the reply of a script with spaces between its lines.
func run(e *Engine, in Invocation, text string, args ...string) (string, error) {
	s, err := e.Add([]byte(text))
	if err != nil {
		return "", err
	}
	for _, a := range args {
		in.Args = append(in.Args, []byte(a))
	}
	if in.Script = s; in.Reply == nil {
		in.Reply = &resp.Writer{}
	}
	if in.Host == nil {
		in.Host = echoHost{}
	}
	if in.Usage == nil {
		in.Usage = &Usage{}
	}
	err = e.Run(in)
	return strings.TrimSpace(strings.ReplaceAll(string(in.Reply.Out), "\r\n", " ")), err
}

// lines splits a table of cases.
func lines(s string) (all []string) {
	for line := range strings.SplitSeq(strings.TrimSpace(s), "\n") {
		all = append(all, strings.TrimSpace(line))
	}
	return all
}

func TestErrorsAndSandbox(t *testing.T) {
	e := NewEngine(testLimits)
	for _, line := range lines(`
		error('boom') => -ERR user_script:1: boom script: 
		error({err='MY code'}) => -MY code script: 
		error() => -ERR nil script: 
		redis.call('raw', '-WRONGTYPE no\r\n') => -WRONGTYPE no script: 
		return redis.call() => at least one argument
		return redis.call('x', {}) => must be strings or integers
		return nil + 1 => attempt to perform arithmetic on a nil value
		return {} .. 'x' => attempt to concatenate a table value
		local t t.x = 1 => attempt to index a nil value
		return unpack({}, 1, 1e9) => too many results
		return cjson.decode(string.rep('[', 5000)) => too many nested
		local t = {} t[1] = t return cjson.encode(t) => excessive nesting
		return string.format('%999d', 1) => invalid format
		x = 1 => readonly table
		redis = 1 => readonly table
		KEYS = 1 => readonly table
		function f() end => readonly table
		local a a, redis = 1, 2 => readonly table
		_G.x = 1 => readonly table
		redis.call = 1 => readonly table
		function string.rep() end => readonly table
		function string:rep() end => readonly table
		rawset(_G, 'x', 1) => readonly table
		setmetatable(cjson, {}) => readonly table
		table.insert(math, 1) => readonly table
		getmetatable('').__index = {} => readonly table
		getmetatable(_G).__index = {} => readonly table
		setmetatable({}, {__newindex = redis}).x = 1 => readonly table
		loadstring('redis = 1')() => readonly table
		setmetatable(cjson.null, {}) => table expected
		return _G['(concat)'] => nonexistent global`) {
		text, want, _ := strings.Cut(line, " => ")
		if got, err := run(e, Invocation{}, text); err != nil || got[0] != '-' || !strings.Contains(got, want) {
			t.Errorf("%s: %s, %v; want %s", text, got, err, want)
		}
	}
	const absent = "os io debug package require module dofile loadfile print coroutine setfenv getfenv"
	for name := range strings.FieldsSeq(absent) {
		if got, _ := run(e, Invocation{}, "return "+name); !strings.Contains(got, "nonexistent global variable") {
			t.Errorf("%s is available: %s", name, got)
		}
	}
}

func TestNothingOutlivesAnInvocation(t *testing.T) {
	e := NewEngine(testLimits)
	m := newMachine(e)
	e.machines.New = func() any { return m }
	const observe = "return {#ARGV, KEYS.x or 0, cjson.encode({{}}), true, tostring({})}"
	before, _ := run(e, Invocation{}, observe)
	_, _ = run(e, Invocation{}, `KEYS.x = 1 cjson.encode_max_depth(1) math.randomseed(1) redis.setresp(3)
		tostring({}) local up = 1 local function f() return up end error('stop')`, "secret")
	if after, err := run(e, Invocation{}, observe); err != nil || after != before || before[0] != '*' {
		t.Errorf("%s became %s, %v", before, after, err)
	}
}

// withPcall returns a script that tries to survive the failure of body.
func withPcall(body string) string {
	return "for i = 1, 3 do xpcall(function() pcall(function() " + body + " end) end, function() end) end return 1"
}

func skipIfShort(t *testing.T) {
	if testing.Short() {
		t.Skip("the test has no concurrency")
	}
}

func TestMemoryIsBounded(t *testing.T) {
	skipIfShort(t)
	e := NewEngine(testLimits)
	for _, body := range lines(`
		local s = 'x' while true do s = s .. s end
		string.rep('x', 2^40)
		string.rep('x', 1000):gsub('.', string.rep('y', 10000))
		local s = 'x' while true do s = string.format('%s%s', s, s) end
		local s = 'x' while true do s = table.concat({s, s}) end
		local s = '"' while true do s = cjson.encode(s) end
		local t = {} while true do t[#t + 1] = true end
		local t = {} while true do table.insert(t, {}) end
		local t = {} for i = 1, 1e9 do t[-i] = 1 end
		local t = {} for i = 1, 1e9 do rawset(t, i + 0.5, i) end
		local t = {} for i = 1, 1e9 do t[i] = {[i] = 1} end
		local t while true do t = {t} end
		local f while true do local g = f f = function() return g end end
		local function f(s) return f(s .. 'x'), 1 end f(string.rep('x', 10000))
		local t = {} for i = 1, 1e9 do t[i] = string.rep('x', 1e4):gmatch('.') end
		local t = {} for i = 1, 1e9 do t[i] = redis.call('echo', string.rep('x', 1e4)) end
		local s = string.rep('x', 1e5) local function f(c) return c == 'a' and s or ('ab'):gsub('.', f) end f()
		local s, t = ('x'):rep(1e5), {} for i=1,99 do xpcall(function() assert(nil,s) end, function(e) t[i]=e end) end
		load(function() return string.rep(' ', 1e4) end)
		while true do loadstring('return 1') end
		local t = {'leaf'} for i = 1, 15 do t = {t, t, t, t} end cmsgpack.pack(t)
		cjson.decode('[' .. string.rep('{},', 5e4) .. '1]')`) {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		got, err := run(e, Invocation{}, withPcall(body))
		runtime.ReadMemStats(&after)
		allocated := after.TotalAlloc - before.TotalAlloc
		if err != e.errMemory() || allocated > 32<<20 {
			t.Errorf("%s: %.40s, %v, after allocating %d bytes", body, got, err, allocated)
		}
	}
	const largeReply = "local t = {1} for i = 1, 99 do t = {t, t} end return t"
	if _, err := run(e, Invocation{}, largeReply); err != e.errMemory() {
		t.Errorf("an exponential reply: %v", err)
	}
}

func TestGarbageAndSparseKeysDoNotExhaustMemory(t *testing.T) {
	const text = `local s, t = '', {} for i = 1, 1000 do s = s .. '0123456789' end
		for i = 1, 1000 do t[i] = s end t[2^26] = 1 t[5e6] = 1 t[499543] = {[499543] = 1}
		for i = 1, 3e4 do t[-i] = 1 t[-i] = nil end return #s`
	if got, err := run(NewEngine(testLimits), Invocation{}, text); got != ":10000" || err != nil {
		t.Error(got, err)
	}
}

var endless = lines(`
	while true do end
	local function f() return f() end f()
	while true do pcall(error) end
	while true do redis.call('echo') end
	string.rep('a', 40):find(string.rep('a*', 40) .. 'b')
	table.sort({1, 2}, function() while true do end end)`)

func TestTimeIsBounded(t *testing.T) {
	skipIfShort(t)
	e := NewEngine(Limits{Time: time.Millisecond, Bytes: DefaultLimits.Bytes})
	for _, body := range endless {
		if got, err := run(e, Invocation{}, withPcall(body)); err != errTime {
			t.Errorf("%s: %s, %v", body, got, err)
		}
		if got, err := run(e, Invocation{IsLocked: true}, withPcall(body)); err != ErrSlow {
			t.Errorf("%s under a lock: %s, %v", body, got, err)
		}
	}
}

func TestScriptsUnderALockShareTheirBudget(t *testing.T) {
	e, usage := NewEngine(testLimits), &Usage{}
	for range quickSteps / 1000 {
		if _, err := run(e, Invocation{Usage: usage, IsLocked: true}, "for i = 1, 2000 do end"); err == ErrSlow {
			return
		}
	}
	t.Error("the budget was never used up")
}

func TestScriptsOfATransactionShareTheTimeLimit(t *testing.T) {
	e, usage := NewEngine(Limits{Time: time.Millisecond, Bytes: testLimits.Bytes}), &Usage{}
	for _, text := range []string{"while true do end", "return 1"} {
		if got, err := run(e, Invocation{Usage: usage}, text); err != errTime {
			t.Errorf("%s: %s, %v", text, got, err)
		}
	}
}

func TestTimeInCommandsIsBounded(t *testing.T) {
	skipIfShort(t)
	e, calls := NewEngine(Limits{Time: time.Millisecond, Bytes: testLimits.Bytes}), 0
	host := echoHost{onCall: func() { calls++; time.Sleep(quickTime / 2) }}
	if _, err := run(e, Invocation{Host: host}, "while true do redis.call('x') end"); err != errTime || calls > 5 {
		t.Errorf("%v after %d calls", err, calls)
	}
}

// gopher-lua builds a stack trace with a line for each tail call. One of the offsets makes the call stack overflow
// exactly where a protected call begins.
func TestStackOverflowAfterTailCallsBuildsNoTrace(t *testing.T) {
	skipIfShort(t)
	const text = `local function deep() pcall(deep) end
		local function pad(n) if n > 0 then pad(n - 1) else deep() end end
		local function tail(n) if n > 0 then return tail(n - 1) end pad(ARGV[1] + 0) end tail(1e5)`
	e := NewEngine(testLimits)
	for _, offset := range []string{"0", "1", "2"} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := run(e, Invocation{}, text, offset)
		runtime.ReadMemStats(&after)
		if allocated := after.TotalAlloc - before.TotalAlloc; err != errStack || allocated > 4<<20 {
			t.Errorf("offset %s: %v, after allocating %d bytes", offset, err, allocated)
		}
	}
}

func TestRandomNumbersDifferBetweenInvocations(t *testing.T) {
	e, seen := NewEngine(testLimits), map[string]bool{}
	for range 100 {
		got, _ := run(e, Invocation{}, "return tostring(math.random()) .. math.random()")
		seen[got] = true
	}
	if len(seen) < 100 {
		t.Errorf("only %d of 100 results differ", len(seen))
	}
}

// Redis fails at the recursive call, but earlier releases of kvd ran this script.
func TestLocalVariableIsVisibleInItsFunctionIfItHidesNothing(t *testing.T) {
	const text = "local f = function(n) return n == 0 and 7 or f(n - 1) end return f(2)"
	if got, err := run(NewEngine(testLimits), Invocation{}, text); got != ":7" {
		t.Error(got, err)
	}
}

func TestQueuesAndCachesTakeLinearWork(t *testing.T) {
	for _, body := range lines(`
		for i = 1, n do t[n + i] = i t[i] = nil end
		for i = 1, n do t['k' .. i] = i t['k' .. i] = nil end
		for i = 1, n do t[-i] = i t[1024 - i] = nil end
		for i = 1, n do t['absent' .. i] = nil end
		for i = 1, n do t[#t + 1] = i t[#t] = nil end`) {
		const n = 8192
		usage := &Usage{}
		got, err := run(NewEngine(Limits{Time: time.Minute, Bytes: DefaultLimits.Bytes}), Invocation{Usage: usage},
			"local t, n = {}, ARGV[1] + 0 for i = 1, n do t[i] = i end "+body, strconv.Itoa(n))
		if got != "$-1" || usage.steps > 60*n {
			t.Errorf("%s: %s, %v, after %d steps", body, got, err, usage.steps)
		}
	}
}

func TestPcallCannotCatchAnAbort(t *testing.T) {
	skipIfShort(t)
	e := NewEngine(Limits{Time: testLimits.Time, Bytes: DefaultLimits.Bytes})
	for body, want := range map[string]error{
		"redis.pcall('fail')":                           errStore,
		"local function f() f() end f()":                errStack,
		"local function f() pcall(f) end f()":           errStack,
		"local function f() xpcall(error, f) end f()":   errStack,
		"local function f(...) f(1, 2, 3, ...) end f()": errStack,
		"cmsgpack.unpack(string.rep('\\145', 5000))":    errStack,
		"string.find('', string.rep('a?', 5000))":       errStack,
	} {
		if got, err := run(e, Invocation{}, withPcall(body)); err != want {
			t.Errorf("%s: %s, %v; want %v", body, got, err, want)
		}
	}
}

func TestSlowScriptsDoNotDelayOthers(t *testing.T) {
	testform.Slow(t)
	synctest.Test(t, testSlowScriptsDoNotDelayOthers)
}

func testSlowScriptsDoNotDelayOthers(t *testing.T) {
	e := NewEngine(testLimits)
	started, release, done := make(chan bool), make(chan bool), make(chan error)
	host := echoHost{onCall: func() { started <- true; <-release }}
	const becomeSlow = "local s = ('x'):rep(2^18) for i = 1, 600 do tonumber(s) end "
	for range maxRunning {
		go func() {
			_, err := run(e, Invocation{Host: host}, becomeSlow+"redis.call('x') while true do end")
			done <- err
		}()
		<-started
	}
	e.admission.waiting.Store(maxWaiting)
	if _, err := run(e, Invocation{}, becomeSlow); err != ErrBusy {
		t.Errorf("another slow script: %v", err)
	}
	for _, text := range []string{"return 1", "for i = 1, 6e4 do end return 1"} {
		if got, err := run(e, Invocation{}, text); got != ":1" {
			t.Errorf("%s: %s, %v", text, got, err)
		}
	}
	if !e.Kill() {
		t.Error("no script was running")
	}
	close(release)
	for range maxRunning {
		if err := <-done; err != errKilled {
			t.Error(err)
		}
	}
	if e.Kill() {
		t.Error("a slot was not released")
	}
}

func TestAnyNumberOfMediumScriptsCanWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := NewEngine(DefaultLimits)
		host := echoHost{onCall: func() { time.Sleep(100 * time.Millisecond) }}
		var clients sync.WaitGroup
		for range 2 * maxWaiting { // the last one waits for longer than the time limit
			clients.Go(func() {
				got, err := run(e, Invocation{Host: host}, "string.rep('x', 6e5) return redis.call('echo', 'a')")
				if got != "$1 a" {
					t.Error(got, err)
				}
			})
		}
		clients.Wait()
	})
}

func TestOnlyAMediumScriptMayKeepALock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for text, want := range map[string]error{
			"string.rep('x', 6e5)": nil,
			"local s = ('x'):rep(2^18) while true do tonumber(s) end": ErrSlow,
		} {
			if _, err := run(NewEngine(testLimits), Invocation{IsLocked: true, MayBlock: true}, text); err != want {
				t.Errorf("%s: %v, want %v", text, err, want)
			}
		}
	})
}

func TestInvalidScriptsAreRejectedAndNotCached(t *testing.T) {
	skipIfShort(t)
	e := NewEngine(testLimits)
	var constants strings.Builder
	for i := range 15_000 {
		fmt.Fprintf(&constants, "%d,", i)
	}
	for text, want := range map[string]string{
		"return (":                          "user_script:1: syntax error near '<eof>'",
		"\n\nbreak":                         "user_script:3: no loop to break",
		"::a:: goto a":                      "no goto",
		"#!python\n":                        "Unexpected engine",
		"#!lua flags=x\n":                   "Unexpected flag",
		"#!lua":                             "Invalid script shebang",
		strings.Repeat(" ", maxTextBytes+1): "longer than",
		"return " + strings.Repeat("{", 5000) + strings.Repeat("}", 5000): "too many syntax levels",
		"return 1" + strings.Repeat("+1", 5000):                           "too many syntax levels",
		strings.Repeat("do ", 5000) + strings.Repeat("end ", 5000):        "too many syntax levels",
		"return {" + constants.String() + "}":                             "too complex",
	} {
		if _, err := e.Load([]byte(text), new(memory.Meter)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.40q: %v, want %s", text, err, want)
		}
	}
	if e.Len() != 0 {
		t.Errorf("%d scripts are cached", e.Len())
	}
}

func TestCacheEvictsTheLeastRecentlyUsed(t *testing.T) {
	c := Cache{maxBytes: 1 << 20}
	var all []*Script
	for i := range 3 {
		s, _ := c.Add([]byte(strconv.Itoa(i)))
		all = append(all, s)
	}
	c.Find([]byte(all[0].Hash))
	c.grow(all[2], c.maxBytes-c.size+1)
	if c.Find([]byte(all[0].Hash)) == nil || c.Find([]byte(all[1].Hash)) != nil || c.Len() != 2 {
		t.Errorf("the wrong script was evicted; %d remain", c.Len())
	}
	if c.Flush(); c.size != 0 || len(c.byHash)+len(c.byText) != 0 {
		t.Errorf("%d bytes remain after a flush", c.size)
	}
}

func BenchmarkRateLimiter(b *testing.B) {
	e := NewEngine(DefaultLimits)
	for b.Loop() {
		_, _ = run(e, Invocation{}, `local n = redis.call('raw', ':1\r\n')
			if n == 1 then redis.call('pexpire', 'k', ARGV[1]) end return {n, redis.call('pttl', 'k')}`, "1000")
	}
}
