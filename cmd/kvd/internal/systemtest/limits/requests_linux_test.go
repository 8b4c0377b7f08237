package limits

import (
	"bufio"
	"bytes"
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvd/internal/rdb"
	"kvd/lsm/kv"
	"kvd/replication/access"
	"kvd/replication/fields"
	"kvd/replication/wire"
)

// requestLimit is a limit of a request that docs/reference/limits.md or protocol.md states.
type requestLimit struct {
	protocol *protocol
	name     string
	// limit is the largest legal n. inCluster replaces it on a member, unless it is 0.
	limit, inCluster int
	request          func(n int) *request
	// prepare returns the writes that the request beyond the limit needs. It may be nil.
	prepare func(n int) []*request
	// names is a regular expression for the refusal. By default, that must contain the limit.
	names string
	// beyond is the n that is refused, if the limit is approximate or follows the node's memory.
	beyond int
	// legal matches an error that the largest legal input may get, because its content is invalid
	// or because it does not fit into this node's memory.
	legal string
	nodes int // if not 0, the limit applies only with this many nodes
}

// TestRequestLimits sends the largest legal input of each limit, and one beyond it.
func TestRequestLimits(t *testing.T) {
	skipUnlessSelected(t)
	for _, shape := range []struct {
		name  string
		nodes int
	}{{"standalone", 1}, {"cluster", 3}} {
		t.Run(shape.name, func(t *testing.T) {
			c := startCluster(t, shape.nodes, limits{memoryBytes: 256 * mib, descriptors: 256, volumeBytes: 1024 * mib})
			for _, l := range slices.Concat(nativeLimits(), httpLimits(), redisLimits(), memcachedLimits()) {
				if l.nodes != 0 && l.nodes != shape.nodes {
					continue
				}
				if !c.isStandalone() {
					l.limit = cmp.Or(l.inCluster, l.limit)
				}
				t.Run(l.protocol.name+"/"+l.name, func(t *testing.T) { l.check(t, c.nodes[0]) })
				must(t, checkAlive(t, c.nodes...))
			}
			for _, n := range c.nodes {
				t.Logf("%s: a peak RSS of %d MiB", n.ID, n.usage().peakRSSBytes/mib)
			}
		})
	}
}

func (l requestLimit) check(t *testing.T, n *node) {
	// send returns the reply, and how long the request has taken without its connection.
	send := func(q *request) (reply, time.Duration) {
		c := conn{protocol: l.protocol, node: n}
		defer c.close()
		must(t, c.connect().err())
		began := time.Now()
		return c.exchange(q, pace{}), time.Since(began)
	}

	beyond := cmp.Or(l.beyond, l.limit+1)
	if l.prepare != nil {
		for _, q := range l.prepare(beyond) {
			must(t, kvdtest.Retry(hangTimeout, func() error {
				r, _ := send(q)
				return r.err()
			}))
		}
	}

	r, _ := send(l.request(l.limit))
	if r.outcome != served && (l.legal == "" || !regexp.MustCompile(l.legal).MatchString(r.text)) {
		t.Errorf("the largest legal input, %d: %v", l.limit, r.err())
	}

	// A busy machine delays some attempts, but a node that waits or works too long delays all.
	const attempts = 3
	r, took := send(l.request(beyond))
	for i := 1; i < attempts && took > time.Second; i++ {
		r, took = send(l.request(beyond))
	}
	names := cmp.Or(l.names, `\b`+strconv.Itoa(l.limit)+`\b`)
	t.Logf("%d: %v: %.200s", beyond, took.Round(time.Millisecond), r.text)
	switch {
	case r.outcome != invalid && r.outcome != refused, !regexp.MustCompile(names).MatchString(r.text):
		t.Errorf("%d: %v: %q, want a refusal that matches %s", beyond, r.outcome, r.text, names)
	case r.bytes > 4096:
		t.Errorf("%d: the refusal has %d bytes", beyond, r.bytes)
	case took > time.Second:
		t.Errorf("%d: the refusal took %v", beyond, took)
	}

	for _, q := range []*request{l.protocol.set("probe", []byte("v")), l.protocol.get("probe")} {
		if r, _ := send(q); r.outcome != served {
			t.Errorf("%s after the refusal: %v", q.kind, r.err())
		}
	}
}

// filler returns n bytes that need no escaping in JSON, a URL or Lua.
func filler(n int) []byte {
	if n <= len(payload()) {
		return payload()[:n:n]
	}
	return bytes.Repeat(payload(), n/len(payload())+1)[:n]
}

// keyOf returns a key of n bytes in the bucket atomic.
func keyOf(n int) string { return linearizable + string(filler(n-len(linearizable))) }

// shortKey returns one of many keys that have one hash tag.
func shortKey(bucket string, i int) []byte {
	return strconv.AppendInt([]byte(bucket+"{s}"), int64(i), 36)
}

// each returns the n results of element.
func each[T any](n int, element func(i int) T) []T {
	all := make([]T, n)
	for i := range all {
		all[i] = element(i)
	}
	return all
}

func nativeLimits() []requestLimit {
	basic := func(r wire.Request) *request { return frame(r.Kind.String(), nativeTimeout, r.AppendTo(nil)) }
	write := func(key string, value []byte) *wire.Op {
		return &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: value}
	}
	deletes := func(bucket string, from, n int) *kv.Batch {
		b := new(kv.Batch)
		for i := range n {
			b.Delete(shortKey(bucket, from+i))
		}
		return b
	}
	apply := func(b *kv.Batch) *request {
		return basic(wire.Request{Kind: wire.KindApply, Ops: wire.AppendOperations(nil, b)})
	}
	multi := func(kind wire.Kind, n int, element func(i int) *wire.Op) *request {
		op := &wire.Op{Kind: kind}
		for i := range n {
			op.Value = fields.AppendField(op.Value, element(i).Encode())
		}
		return nativeOp(op)
	}
	transact := func(t wire.Txn) *request { return nativeOp(wire.NewTransact(&t)) }
	key := func(i int) []byte { return shortKey(linearizable, i) }

	all := []requestLimit{
		{name: "key", limit: kv.MaxKeyBytes, inCluster: wire.MaxObjectKeyBytes,
			request: func(n int) *request { return nativeOp(write(keyOf(n), nil)) }},
		{name: "value", limit: kv.MaxValueBytes, inCluster: wire.MaxObjectValueBytes,
			request: func(n int) *request { return nativeOp(write(linearizable+"large", filler(n))) }},
		{name: "writes of a batch", limit: wire.MaxBatchWrites,
			request: func(n int) *request { return nativeOp(wire.NewBatch(deletes(eventual, 0, n))) }},
		{name: "bytes of a batch", limit: wire.MaxObjectValueBytes, request: func(n int) *request {
			var b kv.Batch
			b.Put([]byte("k"), filler(n-1))
			return nativeOp(wire.NewBatch(&b))
		}},
		{name: "bytes of an Apply", nodes: 1, limit: wire.MaxApplyBytes, request: func(n int) *request {
			const framing = 1 + 1 + 4 + 1 + 1 + 3 // the operation and two lengths of each put
			var b kv.Batch
			b.Put([]byte("a"), filler(kv.MaxValueBytes))
			b.Put([]byte("b"), filler(n-kv.MaxValueBytes-2-framing))
			return apply(&b)
		}},
		{name: "writes of an Apply", nodes: 1, limit: 150_000, beyond: 400_000, names: `memory limits .* to \d+`,
			request: func(n int) *request { return apply(deletes(linearizable, 0, n)) }},
		{name: "checks", limit: wire.MaxStandaloneTxnKeys, inCluster: wire.MaxTxnKeys,
			request: func(n int) *request {
				return transact(wire.Txn{Checks: each(n, func(i int) wire.Check { return wire.Check{Key: key(i)} })})
			}},
		{name: "reads and writes", limit: wire.MaxStandaloneTxnKeys, inCluster: wire.MaxTxnKeys,
			request: func(n int) *request {
				return transact(wire.Txn{Reads: each(n, key),
					Writes: each(n, func(i int) wire.TxnWrite { return wire.TxnWrite{Key: key(i)} })})
			}},
		{name: "bytes of a transaction", nodes: 3, limit: wire.MaxTxnBytes, request: func(n int) *request {
			n -= 2 * len(key(0))
			return transact(wire.Txn{Writes: []wire.TxnWrite{{Key: key(0), Value: filler(n / 2)},
				{Key: key(1), Value: filler(n - n/2)}}})
		}},
		{name: "values that a transaction reads", limit: 1, inCluster: 2, names: `exceed \d+ bytes`,
			request: func(n int) *request { // the value is that of the second row
				return transact(wire.Txn{Reads: each(n, func(int) []byte { return []byte(linearizable + "large") })})
			}},
		{name: "requests of a multi-key read", limit: wire.MaxMultiKeys, request: func(n int) *request {
			return multi(wire.KindMultiRead, n, func(i int) *wire.Op {
				return &wire.Op{Kind: wire.KindRead, Key: shortKey(eventual, i)}
			})
		}},
		{name: "writes of a multi-key write", limit: wire.MaxMultiWrites, request: func(n int) *request {
			const size = wire.MaxBatchWrites
			return multi(wire.KindMultiWrite, (n+size-1)/size, func(i int) *wire.Op {
				return wire.NewBatch(deletes(eventual, i*size, min(size, n-i*size)))
			})
		}},
		{name: "path of a checkpoint", limit: wire.MaxPathBytes, legal: "must be absolute",
			request: func(n int) *request { return basic(wire.Request{Kind: wire.KindCheckpoint, Dir: filler(n)}) }},
		{name: "change of the members", limit: wire.MaxChangeBytes, legal: "bad request|setting|change|unknown kind",
			request: func(n int) *request {
				start, end := `{"do":"none","lost":[`+strings.Repeat(`"",`, n/3-20), `""]}`
				change := start + strings.Repeat(" ", n-len(start)-len(end)) + end
				return nativeOp(&wire.Op{Kind: wire.KindMembers, OnlyPlan: true, Change: []byte(change)})
			}},
		{name: "users", limit: access.MaxUsers, legal: "name", request: func(n int) *request {
			change := fmt.Sprintf(`{"change":{"do":%q,"users":[%s{}]}}`, access.AddUsers, strings.Repeat("{},", n-1))
			return nativeOp(&wire.Op{Kind: wire.KindUsers, Change: []byte(change)})
		}},
	}
	return ofProtocol(nativeProtocol, all)
}

func ofProtocol(p *protocol, all []requestLimit) []requestLimit {
	for i := range all {
		all[i].protocol = cmp.Or(all[i].protocol, p)
	}
	return all
}

func httpLimits() []requestLimit {
	post := func(path, body string) *request {
		return httpRequest("post", "POST", path, "application/json", []byte(body))
	}
	padded := func(text string, n int) string { return text + strings.Repeat(" ", n-len(text)) }
	entries := func(n int, format, separator string) string {
		return strings.Join(each(n, func(i int) string { return fmt.Sprintf(format, shortKey(linearizable, i)) }),
			separator)
	}
	const noMemory = `^413 .*\d+ MiB.* available for one request`

	return ofProtocol(httpProtocol, []requestLimit{
		{name: "key", limit: kv.MaxKeyBytes, inCluster: wire.MaxObjectKeyBytes,
			request: func(n int) *request { return httpRequest("put", "PUT", "/v1/kv/"+keyOf(n), "") }},
		{name: "value", limit: kv.MaxValueBytes, inCluster: wire.MaxObjectValueBytes,
			request: func(n int) *request { return httpProtocol.set("large", filler(n)) }},
		{name: "body of lines", limit: 8 * mib,
			request: func(n int) *request { return post("/v1/kv", padded(`{"key":"k","value":"v"}`, n)) }},
		{name: "body of a transaction", limit: 8 * mib,
			request: func(n int) *request { return post("/v1/txn", padded(`{"reads":[{"key":"atomic/k"}]}`, n)) }},
		{name: "body of a counter", limit: 1024,
			request: func(n int) *request { return post("/v1/counter/atomic/n", padded("1", n)) }},
		{name: "header", limit: 255 << 10, beyond: 300 << 10, names: "^431 ", request: func(n int) *request {
			return httpRequest("get", "GET", "/v1/kv/k", string(filler(n)))
		}},
		{name: "name of a field", limit: 10, beyond: 7_000_000, legal: "unknown field", names: "at most 200 bytes",
			request: func(n int) *request { return post("/v1/kv", `{"`+strings.Repeat("\x7f", n)+`":"x"}`) }},
		{name: "nesting", limit: 9_999, beyond: 1_000_000, legal: "must be a string", names: "max depth",
			request: func(n int) *request {
				return post("/v1/kv", `{"key":`+strings.Repeat("[", n)+strings.Repeat("]", n)+"}")
			}},
		{name: "reads", limit: wire.MaxStandaloneTxnKeys, inCluster: wire.MaxTxnKeys, request: func(n int) *request {
			return post("/v1/txn", `{"reads":[`+entries(n, `{"key":%q}`, ",")+"]}")
		}},
		{name: "body of a read", limit: 8 * mib,
			request: func(n int) *request { return post("/v1/read", padded(`{"key":"k"}`, n)) }},
		{name: "keys of a read", limit: 10_000,
			request: func(n int) *request { return post("/v1/read", entries(n, `{"key":%q}`, "\n")) }},
		{name: "values of a read", limit: 8, beyond: 10_000, names: noMemory,
			prepare: func(int) []*request { return []*request{httpProtocol.set("read", filler(mib))} },
			request: func(n int) *request {
				return post("/v1/read", strings.Repeat(`{"key":"atomic/read"}`+"\n", n))
			}},
		{name: "memory for lines", limit: 20_000, beyond: 220_000, names: noMemory,
			request: func(n int) *request { return post("/v1/kv", entries(n, `{"key":%q,"value":""}`, "\n")) }},
		{name: "memory for a transaction and its reads", nodes: 1, limit: 1, beyond: 40_000, names: noMemory,
			request: func(n int) *request { // the value is that of the second row
				text := `{"checks":[{"key":"atomic/large","exists":true},` +
					entries(n, `{"key":%q,"exists":false}`, ",") + "]}"
				return post("/v1/txn", padded(text, max(len(text), min(n*200, 8*mib))))
			}, legal: "^412 "},
		{name: "memory for large current values", nodes: 3, limit: 5, beyond: 45,
			names: "^413 .*memory for one request",
			prepare: func(n int) []*request {
				return each(n, func(i int) *request {
					return httpProtocol.set(string(shortKey("", i)), filler(2*mib))
				})
			},
			request: func(n int) *request {
				return post("/v1/txn", `{"checks":[`+entries(n, `{"key":%q,"exists":true}`, ",")+"]}")
			}},
		{name: "memory for current values", nodes: 3, limit: 100, beyond: 2500,
			names: "^413 .*memory for one request",
			prepare: func(n int) []*request {
				return each(n, func(i int) *request {
					return httpProtocol.set(string(shortKey("", i)), filler(32<<10))
				})
			},
			request: func(n int) *request {
				return post("/v1/txn", `{"checks":[`+entries(n, `{"key":%q,"exists":true}`, ",")+"]}")
			}},
	})
}

func redisLimits() []requestLimit {
	command := func(args ...any) *request { return pipeline(args[0].(string), args) }
	withKeys := func(n int, args ...any) []any {
		return append(args, each(n, func(i int) any { return shortKey("r", i) })...)
	}
	eval := func(script string) *request { return command("EVAL", script, 0) }
	const noMemory = tooLargeForTheNode

	return ofProtocol(redisProtocol, []requestLimit{
		{name: "key", limit: kv.MaxKeyBytes - len(linearizable), inCluster: wire.MaxObjectKeyBytes - len(linearizable),
			names: `key.*655\d\d`, request: func(n int) *request { return command("SET", filler(n), "v") }},
		{name: "value", limit: kv.MaxValueBytes, inCluster: wire.MaxObjectValueBytes,
			request: func(n int) *request { return command("SET", "large", filler(n)) }},
		{name: "databases", limit: 31, names: "DB index is out of range", // as in Redis
			request: func(n int) *request { return command("SELECT", n) }},
		{name: "arguments", limit: maxArguments,
			request: func(n int) *request { return command(withKeys(n-2, "SMISMEMBER", "missing")...) }},
		{name: "bytes of a command", limit: 16*mib - 100, beyond: 16*mib + 1, names: strconv.Itoa(16 * mib),
			legal: noMemory + "|too large", request: func(n int) *request {
				return command("SMISMEMBER", "missing", filler(n/2), filler(n/2))
			}},
		{name: "commands of MULTI", limit: 15, beyond: 17, names: "16 MiB|" + strconv.Itoa(16*mib),
			request: func(n int) *request {
				queued := each(n, func(int) []any { return []any{"SET", "k", filler(mib)} })
				return pipeline("multi", slices.Concat([][]any{{"MULTI"}}, queued, [][]any{{"DISCARD"}})...)
			}},
		{name: "watched keys", limit: 999, request: func(n int) *request { return command(withKeys(n, "WATCH")...) }},
		{name: "memory for a reply", limit: 10, beyond: 131_000, names: `\d+ MiB`, request: func(n int) *request {
			return pipeline("hmget", []any{"HSET", "hash", "f", filler(mib)},
				append([]any{"HMGET", "hash"}, each(n, func(int) any { return "f" })...))
		}},
		{name: "elements of RESTORE", limit: 10_000, beyond: 300_000, names: "too large for RESTORE",
			request: func(n int) *request {
				members := each(n, func(i int) hashpages.Field { return hashpages.Field{Name: shortKey("", i)} })
				return command("RESTORE", "restored", 0, rdb.DumpFields(hashpages.SetKind, members), "REPLACE")
			}},
		{name: "text of a script", limit: 256 << 10, names: "256 KiB|" + strconv.Itoa(256<<10),
			request: func(n int) *request { return eval("--" + string(filler(n-2))) }},
		{name: "nesting of a script", limit: 490, beyond: 100_000, names: `\b500\b`, request: func(n int) *request {
			return eval("return " + strings.Repeat("(", n) + "1" + strings.Repeat(")", n))
		}},
		{name: "pattern", limit: 1024, names: "1,024",
			request: func(n int) *request { return command("HSCAN", "missing", 0, "MATCH", "*"+string(filler(n-1))) }},
		{name: "steps of a pattern", limit: 1000, beyond: mib, names: "64 million", request: func(n int) *request {
			return pipeline("hscan", []any{"DEL", "names"}, []any{"HSET", "names", strings.Repeat("a", n), 1},
				[]any{"HSCAN", "names", 0, "MATCH", "*" + strings.Repeat("?a", 500) + "b*"})
		}},
		{name: "functions of a script", limit: 1000, names: "functions.*1,?000|1,?000 functions",
			request: func(n int) *request { return eval(strings.Repeat("do local f = function() end end\n", n)) }},
		{name: "fields of a table constructor", limit: 25_000, names: "too many fields",
			request: func(n int) *request { return eval("return #{" + strings.Repeat("1,", n) + "}") }},
		{name: "call depth", limit: 990, beyond: 1001, names: "stack limit",
			request: func(n int) *request {
				return eval(fmt.Sprintf("local function f(n) return n == 0 and 0 or 1 + f(n-1) end return f(%d)", n))
			}},
		{name: "nesting of a reply", limit: 990, beyond: 1001, names: "stack limit",
			request: func(n int) *request {
				return eval(fmt.Sprintf("local t = 1 for i = 1, %d do t = {t} end return t", n))
			}},
		{name: "memory of a script", limit: 8 * mib, beyond: 64 * mib, names: "memory limit",
			request: func(n int) *request { return eval(fmt.Sprintf("return #string.rep('x', %d)", n)) }},
	})
}

// Clients of memcached recognize its errors by their text, which has no figures.
func memcachedLimits() []requestLimit {
	return ofProtocol(textProtocol, []requestLimit{
		{name: "key", limit: 250, names: "bad command line format",
			request: func(n int) *request { return textProtocol.get(string(filler(n))) }},
		{name: "value", limit: kv.MaxValueBytes, inCluster: wire.MaxObjectValueBytes, names: "object too large",
			request: func(n int) *request {
				q := textProtocol.set("large", filler(n))
				q.read = readLine
				return q
			}},
		{name: "keys of a retrieval", limit: 16_383, names: "too many keys",
			request: func(n int) *request { return textProtocol.get(strings.Join(manyKeys("", n), " ")) }},
	})
}

// readLine reads the reply to a storage command. Unlike readText, it tolerates no error.
func readLine(r *bufio.Reader) (reply, error) {
	line, err := r.ReadString('\n')
	if line != "STORED\r\n" {
		return reply{outcome: invalid, text: line}, err
	}
	return reply{}, err
}
