package redis

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/cmd/kvd/internal/script"
	"kvd/replication/client"
	"kvd/replication/wire"
)

func hashOf(text string) string { return script.Hash([]byte(text)) }

// failed returns the reply to a script of one line that raises an error.
func failed(text, message string) string {
	return fmt.Sprintf("-%s script: %s, on @user_script:1.", message, hashOf(text))
}

// eachStore runs test on a standalone node and on a cluster.
func eachStore(t *testing.T, test func(t *testing.T, d *Server)) {
	storetest.EachStore(t, func(t *testing.T, o Options) { test(t, start(t, o, storetest.NewUsers(t))) })
}

func TestLocks(t *testing.T) {
	// It adds to the time that a lock has left, if the caller holds the lock.
	const extend = `if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0 end ` +
		`return redis.call('pexpire', KEYS[1], ARGV[2] + redis.call('pttl', KEYS[1]))`
	eachStore(t, func(t *testing.T, d *Server) {
		hash := hashOf(unlock)
		story(t, dial(t, d), `
			SCRIPT FLUSH => +OK
			SCRIPT LOAD "`+unlock+`" => "`+hash+`"
			SET l me EX 100 => +OK
			EVAL "`+unlock+`" 1 l you => :0
			EVAL "`+extend+`" 1 l me 100000 => :1
			EVALSHA `+hashOf(extend)+` 1 l you 100000 => :0
			TTL l => :200
			EVALSHA `+hash+` 1 l me => :1
			EVALSHA `+strings.ToUpper(hash)+` 1 l me => :0
			SCRIPT EXISTS `+hash+` 00 => *[:1 :0]
			COMMAND INFO EVAL => *[*["eval" :-3 *[+movablekeys +write] :0 :0 :0]]
			EVAL "return 1" 1 => -ERR Number of keys can't be greater than number of args
			FUNCTION FLUSH => +OK
			SCRIPT KILL => -NOTBUSY No scripts in execution right now.
			SCRIPT FLUSH => +OK
			EVALSHA `+hash+` 1 l me => -`+string(errNoSuchScript))
	})
}

func TestScriptCommands(t *testing.T) {
	const write = "return redis.call('set', KEYS[1], 'v')"
	eachStore(t, func(t *testing.T, d *Server) {
		story(t, dial(t, d), `
			EVAL "redis.call('hset', KEYS[1], 'f', 1.5) return redis.call('hgetall', KEYS[1])" 1 h => *["f" "1.5"]
			EVAL "redis.setresp(3) return redis.call('hgetall', KEYS[1]).map.f" 1 h => "1.5"
			EVAL "return redis.pcall('incr', KEYS[1]).err" 1 h => "`+string(errType)+`"
			EVAL "return redis.call('mset', KEYS[1], 1, '{a}undeclared', 2)" 1 {a} => +OK
			EVAL_RO "return redis.call('mget', '{a}', '{a}undeclared', '{a}none')" 0 => *["1" "2" nil]
			EVAL_RO "`+write+`" 1 a => `+failed(write, string(errScriptWrites))+`
			EVAL "#!lua flags=no-writes\nreturn redis.pcall('del', 'a')" 1 a => -`+string(errScriptWrites)+`
			EVAL "return redis.pcall('flushall')" 0 => -`+string(errScriptCommand)+`
			EVAL "return redis.pcall('eval', 'return 1', 0)" 0 => -`+string(errScriptCommand)+`
			EVAL "return redis.pcall('GET')" 0 => -`+string(errScriptArity)+`
			EVAL "return redis.pcall('xadd')" 0 => -`+string(errScriptUnknown)+`
			EVAL "return redis.call('exists', KEYS[1])" 1 @kvd/db9/a => :0
			MULTI => +OK
			SELECT 2 => +QUEUED
			EVAL "redis.call('set', KEYS[1], 'two') return {KEYS[1], #ARGV}" 1 {a} => +QUEUED
			EXEC => *[+OK *["{a}" :0]]
			EVAL "redis.call('select', 0) return redis.call('get', KEYS[1])" 1 {a} => "1"
			GET {a} => "two"`)
	})
}

func TestTimeInAScriptIsTheClockOfExpiry(t *testing.T) {
	const text = "local t = redis.call('time') " +
		"redis.call('set', KEYS[1], 1, 'pxat', t[1] * 1000 + t[2] / 1000 + 50000) return redis.call('pttl', KEYS[1])"
	eachStore(t, func(t *testing.T, d *Server) { story(t, dial(t, d), `EVAL "`+text+`" 1 k => :50000`) })
}

func TestOnlyAScriptsOwnErrorKeepsItsWrites(t *testing.T) {
	const (
		write    = "redis.call('set', KEYS[1], ARGV[1]) "
		ownError = write + "error('stop')"
		tooLarge = write + "pcall(string.rep, 'x', 1e9) return 1"
		exceeded = "-ERR the script has exceeded its memory limit of 64 MiB; nothing was written"
	)
	eachStore(t, func(t *testing.T, d *Server) {
		story(t, dial(t, d), `
			EVAL "`+ownError+`" 1 k kept => `+failed(ownError, "ERR user_script:1: stop")+`
			EVAL "`+tooLarge+`" 1 k lost => `+exceeded+`
			MULTI => +OK
			APPEND k ! => +QUEUED
			EVAL "`+tooLarge+`" 1 k lost => +QUEUED
			EXEC => `+exceeded+`
			GET k => "kept"`)
	})
}

func TestCommandsOfAScriptCountTowardItsMemory(t *testing.T) {
	if testing.Short() {
		t.Skip("the test has no concurrency")
	}
	const exceeded = "-ERR the script has exceeded its memory limit of 2 MiB; nothing was written"
	saved := scripts
	scripts = script.NewEngine(script.Limits{Time: time.Minute, Bytes: 2 << 20})
	t.Cleanup(func() { scripts = saved })
	eachStore(t, func(t *testing.T, d *Server) {
		// The allocation takes the script out of the lock of a standalone node.
		const eval = `EVAL "string.rep('x', 6e5) local s = string.rep('x', 1e4) `
		story(t, dial(t, d), `
			`+eval+`for i = 1, 250 do redis.call('set', '{k}' .. i, s) end" 1 {k} => `+exceeded+`
			`+eval+`for i = 1, 25 do redis.call('setrange', '{k}' .. i, 1e5, 'x') end" 1 {k} => `+exceeded+`
			`+eval+`for i = 1, 100 do redis.call('exists', '{k}' .. i .. s) end" 1 {k} => `+exceeded+`
			EXISTS {k}1 => :0
			`+eval+`for i = 1, 250 do redis.call('set', '{k}', s) end return 1" 1 {k} => :1`)
	})
}

func TestRepeatedEvalshaDoesNotInflateTheRequestToTheLeader(t *testing.T) {
	r := request{commands["eval"], [][]byte{[]byte("eval"), make([]byte, 256<<10), []byte("0"), {0}}}
	b := batch{reqs: slices.Repeat([]request{r}, 4*wire.MaxInvokeBytes/(256<<10)), w: &resp.Writer{}}
	if n := len(b.AppendRequest(nil)); n <= wire.MaxInvokeBytes || n > 2*wire.MaxInvokeBytes {
		t.Errorf("the request has %d bytes", n)
	}
}

func TestScriptUsesUndeclaredKeysOfAnyPartition(t *testing.T) {
	eachStore(t, func(t *testing.T, d *Server) {
		story(t, dial(t, d), `
			EVAL "redis.call('set', KEYS[1], 1) return redis.call('incr', 'b')" 1 a => :1
			EVAL "return redis.call('incr', 'b')" 1 a => :2
			EVAL "return redis.call('incr', 'a') + redis.call('incr', 'b')" 0 => :5
			MGET a b => *["2" "3"]`)
	})
}

func TestScriptsThatKeepToTheirKeysAreRecognized(t *testing.T) {
	for want, texts := range map[bool][]string{
		false: {
			"return 1",
			"local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.pcall('expire', KEYS[1], ARGV[1]) end",
			"#!lua\nlocal key, n = KEYS[1], ARGV[1] redis.log(1, key) return server.call('set', key, n)",
			"for i, key in ipairs(KEYS) do redis.call('del', key) end return #KEYS",
			"local function f() return redis.call('time'), redis.call('mget', unpack(KEYS)) end return f()",
			"redis.call('lmove', KEYS[1], KEYS[2], 'left', 'left') redis.call('lpush', KEYS[1], unpack(ARGV))",
		},
		true: {
			"redis.call('get', 'k')",
			"redis.call('get', ARGV[1])",
			"redis.call('get', KEYS[1] .. 'x')",
			"redis.call('del', KEYS[1], 'k')",
			"redis.call('lmove', KEYS[1], 'k', 'left', 'left')",
			"redis.call('copy', KEYS[1], KEYS[2], 'db', 1)",
			"redis.call('select', 1) redis.call('get', KEYS[1])",
			"redis.call(ARGV[1], KEYS[1])",
			"redis.call(unpack(ARGV))",
			"local key = KEYS[1] key = key .. 'x' redis.call('get', key)",
			"local key = KEYS[1] local function f(key) redis.call('get', key) end f('k')",
			"local other, key = unpack(ARGV) redis.call('get', key)",
			"for key in ipairs(KEYS) do redis.call('get', key) end",
			"local function ipairs() return pairs(ARGV) end for _, k in ipairs(KEYS) do redis.call('get', k) end",
			"KEYS[1] = 'k' redis.call('get', KEYS[1])",
			"table.insert(KEYS, 1, 'k') redis.call('get', KEYS[1])",
			"local _, t = ipairs(KEYS) t[1] = 'k' redis.call('get', KEYS[1])",
			"local KEYS = ARGV redis.call('get', KEYS[1])",
			"local call = redis.call call('get', 'k')",
			"pcall(redis.call, 'get', 'k')",
			"redis[ARGV[1]]('get', 'k')",
			"_G.redis.call('get', 'k')",
			"loadstring(ARGV[1])()",
			"return {f = function() while not redis.call('get', 'k') do end end}",
		},
	} {
		for _, text := range texts {
			r := request{commands["eval"], [][]byte{[]byte("eval"), []byte(text)}}
			if got := r.mayUseOtherKeys(); got != want {
				t.Errorf("%s: may use other keys: %v", text, got)
			}
		}
	}
}

// Slow scripts run outside the lock of a standalone node, among quick ones that hold it.
func TestSlowAndQuickScriptsLoseNoUpdate(t *testing.T) {
	const increment = `EVAL "local n = redis.call('get', KEYS[1]) or 0 string.rep('x', ARGV[1]) ` +
		`return redis.call('set', KEYS[1], n + 1)" 1 n `
	const clients = 3
	eachStore(t, func(t *testing.T, d *Server) {
		var wg sync.WaitGroup
		var refused atomic.Int32 // increments that have met too many conflicts on a busy machine
		for range clients {
			c := dial(t, d)
			wg.Go(func() {
				c.Send(increment + "1\r\n" + increment + "600000\r\n" + increment + "1\r\n" +
					"MULTI\r\nINCR n\r\n" + increment + "600000\r\nEXEC\r\n")
				for _, increments := range []int32{1, 1, 1, 0, 0, 0, 2} {
					if reply := c.reply(); strings.HasPrefix(reply, "-TRYAGAIN ") {
						refused.Add(increments)
					} else if strings.Contains(reply, "-") {
						t.Error(reply)
					}
				}
			})
		}
		wg.Wait()
		story(t, dial(t, d), `GET n => "`+strconv.Itoa(5*clients-int(refused.Load()))+`"`)
	})
}

// meddler is a store in which another client increments a key before each commit.
type meddler struct {
	frontend.Store
	key []byte
}

func (s meddler) Transact(ctx context.Context, txn client.Txn) (client.TxnResult, error) {
	if len(txn.Writes) > 0 {
		if _, err := s.Add(ctx, s.key, 100, client.WriteOptions{Canonical: true}); err != nil {
			return client.TxnResult{}, err
		}
	}
	return s.Store.Transact(ctx, txn)
}

func TestMediumScriptGetsTheLockAfterAConflict(t *testing.T) {
	const increment = `EVAL "local n = redis.call('get', KEYS[1]) string.rep('x', 6e5) ` +
		`return redis.call('set', KEYS[1], n + 1)" 1 n`
	node := storetest.Node(t)
	store := meddler{frontend.Standalone(node), []byte("atomic/n")}
	story(t, dial(t, start(t, Options{Store: store, Node: node}, storetest.NewUsers(t))), `
		SET n 0 => +OK
		`+increment+` => +OK
		GET n => "101"
		MULTI => +OK
		INCR n => +QUEUED
		`+increment+` => +QUEUED
		EXEC => *[:202 +OK]
		GET n => "203"`)
}

func TestScriptsWithoutDeclaredKeysKeepTheirOrder(t *testing.T) {
	const read = `EVAL "return redis.call('get', 'k')" 0` + "\r\n"
	eachStore(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		var commands string
		var replies []string
		for i := range 60 {
			commands += fmt.Sprintf("SET k %d\r\n", i) + read
			replies = append(replies, "+OK", fmt.Sprintf(`"%d"`, i))
		}
		c.Send(commands)
		for _, want := range replies {
			if got := c.reply(); got != want {
				t.Fatalf("in a pipeline: got %s, want %s", got, want)
			}
		}
		c.Send("MULTI\r\n" + commands + "GET other\r\nEXEC\r\n") // in a cluster it is not atomic
		for range len(replies) + 2 {
			c.reply()
		}
		if got, want := c.reply(), "*["+strings.Join(replies, " ")+" nil]"; got != want {
			t.Errorf("in a transaction: got %s, want %s", got, want)
		}
	})
}

func TestEndlessScriptDelaysNoOtherKeyAndCanBeKilled(t *testing.T) {
	eachStore(t, func(t *testing.T, d *Server) {
		endless, other := dial(t, d), dial(t, d)
		endless.Send(`EVAL "redis.call('set', KEYS[1], 1) while true do end" 1 a` + "\r\n")
		reply := make(chan string, 1)
		go func() { reply <- endless.reply() }()
		for isKilled := false; !isKilled && len(reply) == 0; isKilled = other.do("SCRIPT KILL") == "+OK" {
			story(t, other, "SET b 1 => +OK")
		}
		if got := <-reply; !strings.HasSuffix(got, "; nothing was written") {
			t.Error(got)
		}
		story(t, other, "EXISTS a => :0")
	})
}

func TestEveryCommandOfAScriptIsAuthorized(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o Options) {
		d := start(t, o, storetest.NewUsers(t).Enable())
		story(t, dialAs(t, d, "root"), "MSET a/{k} 1 b/{k} 2 => +OK")
		story(t, dialAs(t, d, "updater"), `
			EVAL "return redis.pcall('get', 'b/{k}')" 1 a/{k} => `+noKey+`
			EVAL "return redis.pcall('mset', KEYS[1], 3, 'b/{k}', 3)" 1 a/{k} => `+noKey+`
			EVAL "redis.call('select', 1) return redis.pcall('get', KEYS[1])" 1 a/{k} => `+noKey+`
			EVAL "return {redis.acl_check_cmd('del', 'a/x'), redis.acl_check_cmd('del', 'b/x')}" 0 => *[:1 nil]`)
		story(t, dialAs(t, d, "reader"), `
			SCRIPT KILL => -NOPERM User reader has no permissions to run the 'script' command
			EVAL "return redis.pcall('del', 'a/{k}')" 0 => `+noKey+`
			EVAL_RO "return redis.call('get', KEYS[1])" 1 a/{k} => "1"`)
		story(t, dialAs(t, d, "writer"), `EVAL "return redis.pcall('set', 'a/{k}', 4, 'get')" 0 => `+noKey)
		story(t, dialAs(t, d, "root"), `MGET a/{k} b/{k} => *["1" "2"]`)
	})
}
