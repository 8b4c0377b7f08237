package frontendtest

import (
	"bufio"
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

var isLong = os.Getenv("KVD_TEST_LONG") != ""

// maxViolations is how many violations a test reports before it stops.
const maxViolations = 5

// writeCommands has every command that writes. TestEveryWriteCommandIsListed keeps it complete.
var writeCommands = map[protocol][]string{
	viaRedis: {
		"SET a 7", "SET a 7 NX PX 2h:ms", "SET a 7 XX", "SET a 7 GET", "SET a 7 KEEPTTL", "SET a 7 IFEQ 10",
		"SETNX a 7", "SETEX a 2h:s 7", "PSETEX a 2h:ms 7", "GETSET a 7", "GETDEL a", "GETEX a EX 2h:s",
		"GETEX a PERSIST", "APPEND a 7", "SETRANGE a 1 7", "SETBIT a 14 1",
		"MSET a 7 b 8", "MSETNX a 7", "MSETEX 2 a 7 b 8 EX 2h:s",
		"INCR a", "DECR a", "INCRBY a 3", "DECRBY a 3", "INCRBYFLOAT a 3",
		"HSET a g 7", "HMSET a g 7", "HSETNX a g 7", "HSETNX a f 7", "HDEL a f", "HDEL a e f", "HINCRBY a f 3",
		"HINCRBYFLOAT a f 3",
		"SADD a g", "SREM a e", "SPOP a 9", "SMOVE a b e", "SUNIONSTORE a a b", "SINTERSTORE a a", "SDIFFSTORE a a a",
		"ZADD a 7 g", "ZINCRBY a 3 f", "ZREM a e", "ZPOPMIN a", "ZPOPMAX a", "ZREMRANGEBYRANK a 0 0",
		"ZREMRANGEBYSCORE a -inf 5", "ZREMRANGEBYLEX a - +", "ZRANGESTORE a a 0 -1", "ZUNIONSTORE a 2 a a",
		"ZINTERSTORE a 2 a b", "ZDIFFSTORE a 2 a a",
		"LPUSH a g", "RPUSH a g", "LPUSHX a g", "RPUSHX a g", "LPOP a", "RPOP a", "LSET a 0 g", "LTRIM a 1 -1",
		"LINSERT a BEFORE f g", "LREM a 0 e", "LMOVE a b RIGHT LEFT", "RPOPLPUSH a a",
		"RESTORE a 2h:ms $payload REPLACE",
		"DEL a", "DEL a b", "UNLINK a", "DELEX a IFEQ 10", "DELEX a IFNE 7", "DELIFEQ a 10",
		"EXPIRE a 2h:s", "EXPIRE a -1", "PEXPIRE a 2h:ms", "EXPIREAT a 2h:at", "PEXPIREAT a 2h:msat", "PERSIST a",
		"RENAME a b", "RENAMENX b a", "COPY b a", "COPY a b REPLACE",
		"EVAL $script 1 a 10", "EVALSHA $sha 1 a 10", "FLUSHDB", "FLUSHALL",
	},
	viaMemcached: {
		"set a 7", "set a 7 2h:s", "add a 7", "replace a 7", "append a 7", "prepend a 7", "cas a 7 $version",
		"incr a 3", "decr a 3", "touch a 2h:s", "gat 2h:s a", "gats 2h:s a b", "delete a", "flush_all",
		"ms a 7", "md a", "ma a 3", "mg a 2h:s",
	},
	viaHTTP: {
		"PUT a 7", "PUT a 7 2h:s", "PUT a 7 If-None-Match:*", "PUT a 7 If-Match:*", "PUT a 7 If-Match:$version",
		"DELETE a", "DELETE a If-Match:*", "DELETE a If-Match:$version", "DELETE a PREFIX", "POST a 7 b 8",
		"PATCH a 2h:s",
	},
}

// startStates returns the states in which a command is tried. The first one has its key, with the
// type that it expects: that is where a failed read does the most harm.
func startStates(c command) []state {
	withText := state{{text, "10", 5}, {text, "20", 0}, {text, "30", 0}}
	withHash, without := withText, withText
	withHash[0], without[0] = entry{hash, "e=1&f=10", 5}, entry{}
	switch {
	case c.protocol != viaRedis:
		return []state{withText, without}
	case c.line[0] == 'H':
		return []state{withHash, without, withText}
	}
	if k := collectionKind(c.name()); k != absent {
		with := state{{k, collections[k].a, 5}, {k, collections[k].b, 0}, withText[2]}
		without = with
		without[0] = entry{}
		return []state{with, without, withText}
	}
	return []state{withText, without, withHash}
}

// forms returns the requests in which a command is tried, first the command alone. The others put
// it between a command on another key and one that depends on its result.
func forms(c command) []request {
	neighbors := map[protocol][2]string{
		viaRedis:     {"INCR c", "APPEND a 1"},
		viaMemcached: {"incr c 1", "append a 1"},
		viaHTTP:      {"PUT c 1", "PUT a 1 If-None-Match:*"},
	}[c.protocol]
	before := command{protocol: c.protocol, line: neighbors[0]}
	after := command{protocol: c.protocol, line: neighbors[1]}
	if c.protocol == viaRedis && c.line[0] == 'H' {
		after.line = "HINCRBY a f 1"
	}
	if k := collectionKind(c.name()); c.protocol == viaRedis && k != absent {
		after.line = collections[k].dependent
	}
	all := []request{{commands: []command{c}}, {commands: []command{before, c, after}}}
	switch {
	case c.protocol == viaRedis:
		all = append(all, request{commands: []command{before, c, after}, isMulti: true},
			request{commands: []command{c, after}, isMulti: true},
			request{commands: []command{after, c}, isMulti: true, hasWatch: true})
	case c.protocol == viaMemcached && !strings.HasPrefix(c.line, "gat") && !isMeta(c.name()):
		c.line += " noreply"
		all = append(all, request{commands: []command{c}})
	}
	return all
}

// site names a store call within a request. Calls on different keys may run in any order, so the
// calls of each method and key are counted separately.
type site struct {
	storeCall
	nth int
}

// plan says which calls of a request fail.
type plan map[site]*fault

func (p plan) String() string {
	var all []string
	for s, f := range p {
		all = append(all, fmt.Sprintf("%s(%s) #%d is %s", s.method, s.key, s.nth+1, f.name))
	}
	slices.Sort(all)
	return strings.Join(all, "; ")
}

// injector carries out a plan and records the calls.
type injector struct {
	mu    sync.Mutex
	plan  plan // nil: off
	sites []site
}

func (j *injector) inject(_ int, c storeCall) *fault {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.plan == nil {
		return nil
	}
	s := site{storeCall: c}
	for slices.Contains(j.sites, s) {
		s.nth++
	}
	j.sites = append(j.sites, s)
	return j.plan[s]
}

// during runs do under a plan and returns the calls that were made.
func (j *injector) during(p plan, do func()) []site {
	j.mu.Lock()
	j.plan, j.sites = p, nil
	j.mu.Unlock()
	do()
	synctest.Wait() // a write that follows the reply has to show
	j.mu.Lock()
	defer j.mu.Unlock()
	j.plan = nil
	return j.sites
}

// bench runs requests one at a time against the front ends of one node.
type bench struct {
	t *testing.T
	injector
	*frontEnds
	bucket           string
	isCluster        bool
	admin            *connection // sets and reads the keys, without faults
	clients          map[protocol]*connection
	now              state     // what the keys hold
	renewed          time.Time // when restore last set all expiry times
	runs, violations int
	fatalf           func(format string, args ...any) // if not nil, it replaces t.Fatalf
}

func newBench(t *testing.T, bucket string, isCluster bool) *bench {
	b := &bench{t: t, bucket: bucket, isCluster: isCluster}
	o := frontend.Options{Bucket: bucket}
	if isCluster {
		p := startCluster(t, 1, 1, b.inject).process(0)
		p.store.(*faultyStore).guesses.Store(false) // so that every read can fail
		o.Store, o.Cluster = p.store, p.node
	} else { // without Options.Node the front ends use this store as they use a cluster without transactions
		o.Store = &faultyStore{Store: frontend.Standalone(storetest.Node(t)),
			inject: func(c storeCall) *fault { return b.inject(0, c) }}
		t.Cleanup(func() { _ = o.Store.Close() })
	}
	b.attach(startFrontEnds(t, o))
	t.Cleanup(func() {
		if err := b.close(); err != nil {
			t.Error(err)
		}
	})
	return b
}

func (b *bench) attach(f *frontEnds) {
	b.frontEnds, b.admin, b.clients = f, f.dial(viaRedis), map[protocol]*connection{}
	b.must("SCRIPT LOAD $script")
}

func (b *bench) must(line string) string {
	r := b.admin.call(line)
	if r.outcome != executed && b.fatalf != nil {
		b.fatalf("%s: %v", line, r)
	} else if r.outcome != executed {
		b.t.Fatalf("%s: %v", line, r)
	}
	return r.text
}

func (b *bench) client(p protocol) *connection {
	if c := b.clients[p]; c == nil || c.err != nil {
		b.clients[p] = b.dial(p)
	}
	return b.clients[p]
}

var keyNames = [len(state{})]string{"a", "b", "c"}

// restore gives the keys the content of a state.
func (b *bench) restore(s state) {
	isAged := time.Since(b.renewed) > 10*time.Minute // timeouts add up, and observe rounds to hours
	if isAged {
		b.renewed = time.Now()
	}
	for i, key := range keyNames {
		switch e := s[i]; {
		case e == b.now[i] && !isAged:
		case e.kind == text && e.hours > 0:
			b.must(fmt.Sprintf("SET %s %s EX %dh:s", key, e.data, e.hours))
		case e.kind == text:
			b.must("SET " + key + " " + e.data)
		case e.kind == hash:
			b.must("DEL " + key)
			b.must("HSET " + key + " " + strings.NewReplacer("=", " ", "&", " ").Replace(e.data))
			b.must(fmt.Sprintf("EXPIRE %s %dh:s", key, e.hours))
		case e.kind > hash:
			b.must("DEL " + key)
			b.must(e.creation(key))
			if e.hours > 0 {
				b.must(fmt.Sprintf("EXPIRE %s %dh:s", key, e.hours))
			}
		default:
			b.must("DEL " + key)
		}
	}
	b.now = s
}

// observe reads the keys that may have changed.
func (b *bench) observe(mayHaveChanged func(key string) bool) state {
	for i, key := range keyNames {
		if !mayHaveChanged(b.bucket + "/" + key) {
			continue
		}
		e := entry{kind: text, data: b.must("GET " + key)}
		switch e.data {
		case "nil":
			b.now[i] = entry{}
			continue
		case wrongType:
			if typeName := b.must("TYPE " + key); typeName != "hash" {
				e = b.readCollection(key, typeName)
				break
			}
			e = entry{}
			for pair := range slices.Chunk(strings.Fields(strings.Trim(b.must("HGETALL "+key), "[]")), 2) {
				e.redisHash("HSET", pair)
			}
		}
		e.hours = (number(b.must("TTL "+key)) + 1800) / 3600
		b.now[i] = e
	}
	return b.now
}

// prepare makes the reads that a request depends on.
func (b *bench) prepare(c *connection, q request) request {
	q.commands = slices.Clone(q.commands)
	q.isAtomic = b.isCluster && b.bucket == atomicBucket && !q.isBulk()
	for i, cmd := range q.commands {
		if strings.Contains(cmd.line, "$version") {
			c.version = "1"
			c.call(map[protocol]string{viaMemcached: "gets a", viaHTTP: "GET a"}[cmd.protocol])
			q.commands[i].version, q.commands[i].seen = c.version, b.now[0].data
		}
	}
	if q.hasWatch {
		c.call("WATCH a")
		q.watched = b.now[0].data
	}
	return q
}

// try runs a request under a plan, checks it against the model and returns its store calls.
func (b *bench) try(start state, q request, p plan) (r response, sites []site) {
	b.runs++
	b.restore(start)
	c := b.client(q.commands[0].protocol)
	q = b.prepare(c, q)
	sites = b.during(p, func() { r = c.do(q) })
	end := b.observe(func(key string) bool {
		return slices.ContainsFunc(sites, func(s site) bool {
			return s.isWrite && (s.key == key || s.method == "Transact") // its site has only the first key
		})
	})
	switch {
	case !slices.Contains(b.withRewrites(start, start.afterRequest(q, r), p, sites), end):
		b.report("the replies are not true", start, q, p, r)
	case len(p) == 0 && r.has(unknown):
		b.report("the outcome is unknown without a fault", start, q, p, r)
	case r.has(unknown) && c.err == nil && !q.isBulk() && wasOnlyRefused(p, sites):
		b.report("the outcome is unknown although every write was refused", start, q, p, r)
	}
	return r, sites
}

// withRewrites applies the conflicting writes that have replaced a value while its expiry was being
// changed. Such a write has an expiry of its own, so the change must count as the earlier of the two.
// Only a cluster tells the new value from the old, which has the same bytes.
func (b *bench) withRewrites(start state, possible []state, p plan, sites []site) []state {
	for _, s := range sites {
		isReplaced := p[s] != nil && p[s].conflicts && s.method == "ExpireRead"
		if !isReplaced || !b.isCluster || b.bucket == atomicBucket {
			continue
		}
		key := strings.TrimPrefix(s.key, b.bucket+"/")
		for i := range possible {
			*possible[i].at(key) = *start.at(key)
		}
	}
	return possible
}

func (b *bench) report(problem string, start state, q request, faults any, r response) {
	b.violations++
	b.t.Errorf("%s\nrequest %v (bucket %s, MULTI %v, WATCH %v)\nfaults  %v\nbefore  %v\nreplies %v\nafter   %v",
		problem, q.commands, b.bucket, q.isMulti, q.hasWatch, faults, start, r, b.now)
}

// isBulk reports whether a request has a command on many keys that does not track its progress.
func (q request) isBulk() bool {
	return slices.ContainsFunc(q.commands, func(c command) bool {
		return slices.Contains([]string{"POST", "FLUSHDB", "FLUSHALL", "flush_all", "gats"}, c.name())
	})
}

func wasOnlyRefused(p plan, sites []site) bool {
	return !slices.ContainsFunc(sites, func(s site) bool {
		return s.isWrite && p[s] != overloaded && p[s] != noQuorum
	})
}

// explore adds each fault at each of the sites to a plan, and then a second fault at each call that
// the first provokes, such as a retry; with allPairs, at every other call. It stops at a violation.
func (b *bench) explore(start state, q request, base plan, sites []site, allPairs bool) bool {
	for i, s := range sites {
		for _, f := range faults {
			if !f.fits(s.storeCall) {
				continue
			}
			p := plan{s: f}
			maps.Copy(p, base)
			violations := b.violations
			_, next := b.try(start, q, p)
			tried := sites
			if allPairs {
				tried = sites[:i+1]
			}
			next = slices.DeleteFunc(next, func(s site) bool { return slices.Contains(tried, s) })
			if b.violations > violations || base == nil && !b.explore(start, q, p, next, false) {
				return false
			}
		}
	}
	return true
}

// scope says how thoroughly commands are tried on one kind of store.
type scope struct {
	name       string
	bucket     string
	isCluster  bool
	states     int  // how many start states a command alone is tried in
	formStates int  // the same for its other forms
	allPairs   bool // a command alone gets every pair of faults
}

func scopes() []scope {
	switch {
	case testing.Short():
		return []scope{{name: "standalone", bucket: atomicBucket, states: 1}}
	case isLong:
		return []scope{
			{name: "standalone", bucket: atomicBucket, states: 3, formStates: 2, allPairs: true},
			{name: "cluster", bucket: atomicBucket, isCluster: true, states: 1},
			{name: "last writer wins", bucket: lwwBucket, isCluster: true, states: 1},
		}
	}
	return []scope{
		{name: "standalone", bucket: atomicBucket, states: 3, formStates: 1},
		{name: "not linearizable", bucket: lwwBucket, states: 1},
	}
}

// check tries a command in all forms and states of a scope.
func (b *bench) check(c command, in scope) {
	isEffective := false
	for i, q := range forms(c) {
		for j, start := range startStates(c) {
			if i == 0 && j >= in.states || i > 0 && j >= in.formStates {
				break
			}
			for k := range start {
				if b.bucket != atomicBucket && start[k].kind >= hash {
					start[k] = entry{} // such a bucket has only strings
				}
			}
			r, sites := b.try(start, q, plan{})
			// A cluster refuses RENAME. TestWritesUnderDiskFaults has a node that executes it.
			isEffective = isEffective || i == 0 && (b.now != start || strings.Contains(r.String(), "CROSSSLOT"))
			if !b.explore(start, q, nil, sites, in.allPairs && i == 0) {
				return
			}
		}
	}
	if !isEffective && b.bucket == atomicBucket && in.states > 1 {
		b.t.Errorf("%v never changes a key, so it tests nothing", c)
	}
}

// Every write command runs alone, in a pipeline and in transactions, while each of its store calls
// fails in each way. Success must mean "applied exactly once", an error "nothing changed", and only
// "outcome unknown" may leave either the old or the new content.
func TestWritesUnderStoreFaults(t *testing.T) {
	t.Parallel()
	for p, lines := range writeCommands {
		for _, in := range scopes() {
			if p == viaHTTP && in.bucket != atomicBucket {
				continue // HTTP passes its requests on unchanged, whatever the bucket
			}
			t.Run(string(p)+"/"+in.name, func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					b := newBench(t, in.bucket, in.isCluster)
					for _, line := range lines {
						// A flush reads 1024 partitions of a cluster, so only one name of it runs there.
						isCostly := in.isCluster && strings.HasPrefix(line, "FLUSH") &&
							(line != "FLUSHDB" || in.bucket != atomicBucket)
						isCostly = isCostly || in.isCluster && strings.HasSuffix(line, "PREFIX")
						if !isCostly && b.violations < maxViolations {
							b.check(command{protocol: p, line: line}, in)
						}
					}
					t.Logf("%d commands, %d runs", len(lines), b.runs)
				})
			})
		}
	}
}

func isListed(p protocol, name string) bool {
	return slices.ContainsFunc(writeCommands[p], func(line string) bool {
		return strings.EqualFold(command{line: line}.name(), name)
	})
}

// memcachedProtocol has an example of each command of memcached 1.6 that can change an item. The
// protocol has no way to list the commands of a server.
var memcachedProtocol = []string{
	"set a 0 0 1\r\n7", "add z 0 0 1\r\n7", "replace a 0 0 1\r\n7", "append a 0 0 1\r\n7", "prepend a 0 0 1\r\n7",
	"cas a 0 0 1 1\r\n7", "incr a 1", "decr a 1", "touch a 9", "gat 9 a", "gats 9 a", "delete a", "flush_all",
	"ms a 1\r\n7", "md a", "ma a", "mg a T9",
}

func TestEveryWriteCommandIsListed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t, atomicBucket, false)
		require := func(p protocol, name string) {
			if !isListed(p, name) {
				t.Errorf("the %s command %s writes: add it to writeCommands and to the model", p, name)
			}
		}
		b.admin.send("COMMAND\r\n")
		described := b.admin.readRedis().items
		if len(described) < len(writeCommands[viaRedis]) {
			t.Errorf("COMMAND describes only %d commands", len(described))
		}
		for _, c := range described {
			if slices.ContainsFunc(c.items[2].items, func(flag redisValue) bool { return flag.text == "write" }) {
				require(viaRedis, c.items[0].text)
			}
		}
		for _, example := range memcachedProtocol {
			c := b.dial(viaMemcached)
			if calls := b.during(plan{}, func() { c.send(example + "\r\n"); c.readLine() }); len(calls) > 0 {
				require(viaMemcached, command{line: example}.name())
			}
		}
		for _, method := range []string{"POST", "PUT", "PATCH", "DELETE"} {
			for _, path := range []string{"/v1/kv", "/v1/kv/atomic/a"} {
				w := httptest.NewRecorder()
				b.web.ServeHTTP(w, httptest.NewRequest(method, "http://localhost"+path, nil))
				isCovered := slices.ContainsFunc(writeCommands[viaHTTP], func(line string) bool {
					sent, err := http.ReadRequest(bufio.NewReader(strings.NewReader(
						command{protocol: viaHTTP, line: line}.encode())))
					return err == nil && sent.Method == method && sent.URL.Path == path
				})
				if w.Code != http.StatusMethodNotAllowed && !isCovered {
					t.Errorf("%s %s is allowed: add it to writeCommands and to the model", method, path)
				}
			}
		}
	})
}

// A method that is added to frontend.Store has to be added to faultyStore too.
func TestEveryStoreMethodCanFail(t *testing.T) {
	t.Parallel()
	store := reflect.ValueOf(&faultyStore{inject: func(storeCall) *fault { return overloaded }})
	for method := range reflect.TypeFor[frontend.Store]().Methods() {
		if method.Name == "Close" {
			continue
		}
		var args []reflect.Value
		for in := range method.Type.Ins() {
			switch in {
			case reflect.TypeFor[context.Context]():
				args = append(args, reflect.ValueOf(t.Context()))
			case reflect.TypeFor[[][]byte](), reflect.TypeFor[[]client.Pair](), reflect.TypeFor[[]client.Write]():
				args = append(args, reflect.MakeSlice(in, 1, 1))
			case reflect.TypeFor[func(int, client.Values, error)](),
				reflect.TypeFor[func(int, client.Written, error)]():
				args = append(args, reflect.MakeFunc(in, func([]reflect.Value) []reflect.Value { return nil }))
			default:
				args = append(args, reflect.Zero(in))
			}
		}
		func() {
			defer func() {
				if recover() != nil { // the call has reached the embedded store, which is nil
					t.Errorf("faultyStore does not intercept %s", method.Name)
				}
			}()
			store.MethodByName(method.Name).Call(args)
		}()
	}
}
