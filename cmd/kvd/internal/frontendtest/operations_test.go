package frontendtest

import (
	"crypto/sha1"
	"encoding/json"
	"fmt"
	"maps"
	"net/http/httptest"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"kvd/cmd/kvd/internal/memcached"
	"kvd/replication/client"
)

const (
	viaBinary protocol = "binary memcached"
	viaGo     protocol = "Go"

	siblingsBucket = "siblings"
)

const readScript, incrementScript = "return(redis.call('get',KEYS[1]))", "return(redis.call('incr',KEYS[1]))"

// redisReads has the Redis commands that only read, by the kind of value at which they are tried; see
// startStates. A regular expression describes each result, without the brackets of arrays.
// The bubble's clock begins at the Unix time 946684800, and the key a expires after 18,000 seconds.
var redisReads = map[kind][]string{
	text: {
		"GET a => 10", "MGET a b => 10 20", "GETRANGE a 0 -1 => 10", "SUBSTR a 0 -1 => 10", "STRLEN a => 2",
		"GETBIT a 2 => 1", "BITCOUNT a => 5", "EXISTS a b => 2", "TOUCH a b => 2", "TYPE a => string",
		`TTL a => (179\d\d|18000)`, `PTTL a => (179\d\d|18000)\d{3}`, `EXPIRETIME a => 9467028\d\d`,
		`PEXPIRETIME a => 9467028\d{5}`, `DUMP a => \x00.*10(?s:.+)`, `MEMORY USAGE a => [1-9]\d*`,
		"KEYS a* => a a", "DBSIZE => 3", "EVAL_RO " + readScript + " 1 a => 10",
		fmt.Sprintf("EVALSHA_RO %x 1 a => 10", sha1.Sum([]byte(readScript))),
	},
	hash: {
		"HGET a f => 10", "HMGET a e f => 1 10", "HGETALL a => e 1 f 10", "HKEYS a => (e f|f e)",
		"HVALS a => (1 10|10 1)", "HLEN a => 2", "HEXISTS a f => 1", "HSTRLEN a f => 2", "HRANDFIELD a => (e|f)",
		"HSCAN a 0 => 0 e 1 f 10",
	},
	set: {
		"SMEMBERS a => (e f|f e)", "SCARD a => 2", "SISMEMBER a f => 1", "SMISMEMBER a f h => 1 0",
		"SRANDMEMBER a => (e|f)", "SSCAN a 0 => 0 (e f|f e)", "SDIFF a b => e e", "SINTER a b => f f",
		"SINTERCARD 2 a b => 1", "SUNION a a => (e f|f e)",
	},
	sortedSet: {
		"ZCARD a => 2", "ZCOUNT a 5 20 => 1", "ZLEXCOUNT a - + => 2", "ZSCORE a f => 10", "ZMSCORE a e f => 1 10",
		"ZRANK a f => 1", "ZREVRANK a e => 1", "ZRANDMEMBER a => (e|f)", "ZSCAN a 0 => 0 e 1 f 10",
		"ZRANGE a 0 -1 => e f", "ZRANGEBYLEX a - + => e f", "ZRANGEBYSCORE a 0 20 => e f", "ZREVRANGE a 0 -1 => f e",
		"ZREVRANGEBYLEX a + - => f e", "ZREVRANGEBYSCORE a 20 0 => f e", "ZDIFF 2 a b WITHSCORES => e 1",
		"ZINTER 2 a b WITHSCORES => f 12", "ZUNION 2 a b WITHSCORES => e 1 f 12 h 3",
	},
	list: {"LLEN a => 2", "LINDEX a 1 => f", "LPOS a f => 1", "LRANGE a 0 -1 => e f"},
}

// withoutData has the commands that neither read nor write keys.
var withoutData = map[protocol][]string{
	viaRedis: {"acl", "auth", "client", "cluster", "command", "config", "discard", "echo", "function", "hello", "info",
		"ping", "quit", "readonly", "readwrite", "reset", "script", "time", "unwatch"},
	viaMemcached: {"mn", "quit", "stats", "verbosity", "version"},
	viaBinary:    {"0x07", "0x0a", "0x0b", "0x10", "0x17", "0x1b", "0x20", "0x21", "0x22"},
	viaHTTP:      {"get /", "head /", "get /v1/openapi.json", "head /v1/openapi.json"},
	// Explain and VersionBound report the state of each member, so they need all of them.
	// A cluster refuses Snapshot.
	viaGo: {"close", "explain", "members", "membersorself", "ring", "snapshot", "users", "versionbound"},
}

// operation is one row of the failover matrix.
type operation struct {
	protocol protocol
	name     string  // as the protocol's own list of commands has it
	title    string  // for reports
	request  request // for the model, and for sending unless send is set
	result   string  // if not empty, it is a read with this result, and the model does not know it
	start    state
	send     func(t *trial, q request) reply

	bucket string
	variant
}

// variant is a further way in which an operation is tried.
type variant struct {
	isOptional      bool // it is left out if a healthy cluster refuses it
	isSecondary     bool // it gets only some of the trials
	paddingBytes    int  // of its values or members
	hasSeveralTags  bool
	isOnOneDatabase bool // it uses a Redis database on one partition
	isPinned        bool // see newGoClient
}

// newOperation takes a command of the model, or "COMMAND => RESULT".
func newOperation(p protocol, line string) operation {
	line, result, _ := strings.Cut(line, " => ")
	c := command{protocol: p, line: line}
	o := operation{protocol: p, name: c.name(), title: line, request: request{commands: []command{c}}, result: result,
		bucket: atomicBucket, start: startStates(command{protocol: viaMemcached})[0]}
	if result != "" {
		return o
	}
	for _, start := range slices.Backward(startStates(c)[:2]) { // prefer the first in which it has an effect
		c.seen = start[0].data
		if next := start; next.apply(c) != wrongType && next != start {
			o.start = start
		}
	}
	return o
}

func (o operation) String() string {
	return fmt.Sprintf("%s: %s (bucket %s)", o.protocol, o.title, o.bucket)
}

// needsOwnBucket reports whether the operation covers all keys of its front end.
func (o operation) needsOwnBucket() bool {
	return slices.Contains([]string{"FLUSHDB", "FLUSHALL", "flush_all", "DBSIZE"}, o.request.commands[0].name())
}

func (o operation) keys() (keys []string) {
	if o.needsOwnBucket() {
		return keyNames[:]
	}
	for _, c := range o.request.commands {
		keys = append(keys, command{line: strings.ReplaceAll(c.line, "a*", "a")}.keys()...)
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

func redisOperations() (all []operation) {
	for _, k := range slices.Sorted(maps.Keys(redisReads)) {
		for _, line := range redisReads[k] {
			o := newOperation(viaRedis, line)
			if k != text {
				o.start = startStates(o.request.commands[0])[0]
			}
			all = append(all, o)
		}
	}
	script := newOperation(viaRedis, "INCR a")
	script.name, script.title = "EVAL", "a script that increments"
	script.send = func(t *trial, _ request) reply { return t.conn.call("EVAL " + incrementScript + " 1 a") }
	scan := newOperation(viaRedis, "SCAN 0 MATCH a* => a")
	scan.send = func(t *trial, _ request) reply {
		var keys []string
		for cursor := "0"; ; {
			t.conn.send(t.space.line("SCAN "+cursor+" COUNT 5000 MATCH a*") + "\r\n")
			page := t.conn.readRedis()
			if len(page.items) != 2 {
				return errorReply(page.text)
			}
			keys = append(keys, page.items[1].texts()...)
			if cursor = page.items[0].text; cursor == "0" {
				return reply{executed, strings.Join(slices.Compact(keys), " ")}
			}
		}
	}
	return append(all, script, scan)
}

func memcachedOperations() (all []operation) {
	for _, line := range []string{"get a b => 10 20", "gets a => 10"} {
		all = append(all, newOperation(viaMemcached, line))
	}
	for _, line := range []string{"mg a v => 10", `me a => ME \S+ exp=1[78]\d{3} .*`} {
		o := newOperation(viaMemcached, line)
		o.send = func(t *trial, q request) reply {
			t.conn.send(t.space.line(q.commands[0].line) + "\r\n")
			return t.conn.readReply(q.commands[0])
		}
		all = append(all, o)
	}
	for _, c := range binaryCommands {
		for i, opcode := range []byte{c.opcode, c.quietOpcode} {
			if i > 0 && opcode == 0 {
				continue
			}
			o := newOperation(viaMemcached, c.like)
			o.protocol, o.name, o.title = viaBinary, binaryName(opcode), binaryName(opcode)+" "+c.like
			o.send = func(t *trial, q request) reply { return t.conn.callBinary(opcode, q.commands[0]) }
			all = append(all, o)
		}
	}
	return all
}

// httpRoute returns the method and the path of a request as the OpenAPI description has them.
func httpRoute(request string) string {
	words := strings.Fields(request)
	path, _, _ := strings.Cut(words[1], "?")
	for _, parent := range []string{"/v1/kv/", "/v1/counter/"} {
		if strings.HasPrefix(path, parent) {
			path = parent + "{key}"
		}
	}
	return words[0] + " " + path
}

// callHTTP sends "METHOD TARGET [BODY]", in which @ stands for the beginning of the trial's keys.
func (t *trial) callHTTP(line string) reply {
	words := append(strings.Fields(strings.ReplaceAll(line, "@", t.bucket+"/"+t.space.prefix)), "")
	body := strings.ReplaceAll(words[2], `"7"`, `"`+t.space.word("7")+`"`)
	t.conn.send(fmt.Sprintf("%s %s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"+
		"Content-Length: %d\r\n\r\n%s", words[0], words[1], len(body), body))
	return t.conn.readReply(command{protocol: viaHTTP, line: words[0]})
}

func httpOperations() (all []operation) {
	// add takes the Redis command with the same effect.
	add := func(line, like string, send func(t *trial, line string) reply) {
		o := newOperation(viaRedis, like)
		o.protocol, o.name, o.title = viaHTTP, httpRoute(line), line
		o.send = func(t *trial, _ request) reply { return send(t, line) }
		all = append(all, o)
	}
	add("GET /v1/kv/@a", "GET a => 10", (*trial).callHTTP)
	add("HEAD /v1/kv/@a", "GET a => ^", (*trial).callHTTP)
	add("GET /v1/kv?prefix=@a", `GET a => \{"key":"\w+/a","value":"10","expires":"[^"]+"\}`, (*trial).callHTTP)
	add("HEAD /v1/kv?prefix=@a", "GET a => ^", (*trial).callHTTP)
	add(`POST /v1/read {"key":"@a"}`, `GET a => \{"key":"\w+/a","value":"10","expires":"[^"]+","etag":"[^"]+"\}`,
		(*trial).callHTTP)
	add("POST /v1/counter/@a 3", "INCRBY a 3", (*trial).callHTTP)
	add(`POST /v1/txn {"reads":[{"key":"@a"}],"writes":[{"key":"@a","value":"7"}]}`, "GETSET a 7",
		func(t *trial, line string) reply {
			r := t.callHTTP(line)
			var result struct{ Reads []struct{ Value string } }
			if json.Unmarshal([]byte(r.text), &result) == nil && len(result.Reads) == 1 {
				r.text = result.Reads[0].Value
			}
			return r
		})
	add("GET /v1/changes?wait=1&prefix=@", "GET a => 10", func(t *trial, line string) reply {
		var last struct {
			Value, Cursor string
			Current       bool
		}
		for !last.Current {
			r := t.callHTTP(line + "&cursor=" + last.Cursor)
			for event := range strings.Lines(r.text) {
				if r.outcome != executed || json.Unmarshal([]byte(event), &last) != nil {
					return r
				}
			}
		}
		return reply{executed, last.Value}
	})
	all[len(all)-1].bucket = feedBucket
	return all
}

func goOperations() (all []operation) {
	for _, bucket := range []string{siblingsBucket, lwwBucket, atomicBucket, feedBucket} {
		methods := goMethods[bucket]
		if bucket != feedBucket {
			methods = slices.Concat(methods, goMethods[""])
		}
		for _, method := range methods {
			if method.name == "Apply" && bucket == atomicBucket {
				continue // it has transactions instead
			}
			o := newOperation(viaRedis, method.like)
			o.protocol, o.name, o.title, o.bucket = viaGo, strings.Fields(method.name)[0], method.name, bucket
			o.send = func(t *trial, _ request) reply { return t.goCall(t.via).run(method) }
			all = append(all, o)
		}
	}
	return all
}

// dependsOnLength has the commands whose result or success would change with the padding of values.
var dependsOnLength = []string{"INCR", "DECR", "INCRBY", "DECRBY", "INCRBYFLOAT", "HINCRBY", "HINCRBYFLOAT", "incr",
	"decr", "ma", "APPEND", "SETRANGE", "SETBIT", "STRLEN", "HSTRLEN", "BITCOUNT", "RESTORE", "DUMP"}

// variants returns further forms of an operation. They get their form of request by turn.
func (o operation) variants(turn int) (all []operation) {
	if o.needsOwnBucket() {
		return nil
	}
	add := func(o operation, title string, v variant) {
		o.title, o.variant, o.isSecondary = o.title+", "+title, v, true
		all = append(all, o)
	}
	c := o.request.commands[0]
	if !slices.Contains(dependsOnLength, c.name()) {
		add(o, "with 10 KB", variant{paddingBytes: 10_000})
	}
	if len(o.keys()) > 1 || slices.Contains([]string{"KEYS", "SCAN", "GET /v1/kv", "DELETE /v1/kv"}, o.name) {
		add(o, "without a hash tag", variant{hasSeveralTags: true, isOptional: true})
	}
	if o.protocol == viaGo {
		add(o, "through one node", variant{isPinned: true})
	}
	if (o.protocol == viaRedis || o.protocol == viaMemcached) && o.start[0].kind <= text {
		inLWW := o
		inLWW.bucket = lwwBucket
		add(inLWW, "not linearizable", variant{isOptional: true})
	}
	if o.send == nil && o.result == "" {
		others := forms(c)[1:]
		o.request = others[turn%len(others)]
		if o.request.hasWatch { // EXEC may always fail if the watched key is absent
			o.start = startStates(c)[0]
		}
		o.title = fmt.Sprintf("%v, MULTI %v, WATCH %v", o.request.commands, o.request.isMulti, o.request.hasWatch)
		add(o, "with one hash tag", variant{})
		if o.protocol == viaRedis && turn%2 == 0 {
			add(o, "without a hash tag", variant{hasSeveralTags: true, isOptional: true})
		} else if o.protocol == viaRedis {
			add(o, "in a database on one partition", variant{isOnOneDatabase: true})
		}
	}
	return all
}

// operations returns all rows of the failover matrix.
func operations() (all []operation) {
	for _, p := range slices.Sorted(maps.Keys(writeCommands)) {
		for _, line := range writeCommands[p] {
			o := newOperation(p, line)
			if p == viaHTTP {
				o.name = httpRoute(o.request.commands[0].encode())
			}
			all = append(all, o)
		}
	}
	all = slices.Concat(all, redisOperations(), memcachedOperations(), httpOperations(), goOperations())
	for turn, o := range all {
		all = append(all, o.variants(turn)...)
	}
	return all
}

// commandTables returns the commands that the product has.
func commandTables(t *testing.T) map[protocol][]string {
	b, tables := newBench(t, atomicBucket, false), map[protocol][]string{}
	b.admin.send("COMMAND\r\n")
	for _, c := range b.admin.readRedis().items {
		tables[viaRedis] = append(tables[viaRedis], c.items[0].text)
	}
	for _, c := range memcached.Commands() {
		tables[viaMemcached] = append(tables[viaMemcached], c.Name)
	}
	for opcode := range 256 {
		// No command has one byte of extras, so none is executed.
		conn := b.dial(viaMemcached)
		conn.send(binaryPacket(byte(opcode), 0, []byte{0}, "", ""))
		if _, status, _ := conn.readPacket(); status != binaryUnknownCommand {
			tables[viaBinary] = append(tables[viaBinary], binaryName(byte(opcode)))
		}
	}
	// web.TestOpenAPIDescribesTheRoutes compares the description with the table of routes.
	w := httptest.NewRecorder()
	b.web.ServeHTTP(w, httptest.NewRequest("GET", "http://localhost/v1/openapi.json", nil))
	var api struct{ Paths map[string]map[string]any }
	if err := json.Unmarshal(w.Body.Bytes(), &api); err != nil {
		t.Fatal(err)
	}
	for path, methods := range api.Paths {
		delete(methods, "parameters")
		for method := range methods {
			tables[viaHTTP] = append(tables[viaHTTP], method+" "+path)
		}
	}
	for method := range reflect.TypeFor[*client.ClusterClient]().Methods() {
		tables[viaGo] = append(tables[viaGo], method.Name)
	}
	return tables
}

func TestEveryCommandIsInTheFailoverMatrix(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		listed := map[string]bool{}
		note := func(p protocol, name string, is bool) {
			if name = string(p) + " " + strings.ToLower(name); is {
				listed[name] = true
			}
		}
		for _, o := range operations() {
			note(o.protocol, o.name, true)
			note(viaRedis, "multi", o.request.isMulti)
			note(viaRedis, "exec", o.request.isMulti)
			note(viaRedis, "watch", o.request.hasWatch)
			note(viaRedis, "select", o.isOnOneDatabase)
		}
		for p, names := range withoutData {
			for _, name := range names {
				note(p, name, true)
			}
		}
		for p, names := range commandTables(t) {
			for _, name := range names {
				name = string(p) + " " + strings.ToLower(name)
				if !listed[name] {
					t.Errorf("add the command %q to the failover matrix, or to withoutData", name)
				}
				delete(listed, name)
			}
		}
		for name := range listed {
			t.Errorf("there is no command %q", name)
		}
	})
}
