package frontendtest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/ring"
)

// silenceLimit is how long package netquic waits for a packet before it gives up a repeatable call.
const silenceLimit = 100 * time.Millisecond

var errNoResponse = errors.New("the node is silent")

// goTransport connects the Go client to a node, and detects failures as package netquic does.
type goTransport struct {
	*matrix
	node      int
	isSuspect atomic.Bool
}

// newGoClient returns a client with one seed. If it is pinned, all addresses lead to that node, as
// they do behind a proxy.
func (m *matrix) newGoClient(seed int, isPinned bool) *client.ClusterClient {
	c := client.NewClusterClient([]string{m.place.Members[seed].Addr}, func(addr string) (client.Caller, error) {
		node := seed
		if !isPinned {
			node = slices.IndexFunc(m.place.Members, func(m ring.Member) bool { return m.Addr == addr })
		}
		return &goTransport{matrix: m, node: node}, nil
	}, errNoResponse)
	m.t.Cleanup(func() { _ = c.Close() })
	return c
}

func (g *goTransport) Close() error    { return nil }
func (g *goTransport) IsSuspect() bool { return g.isSuspect.Load() }

func (g *goTransport) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	deadline, hasDeadline := ctx.Deadline()
	if !hasDeadline {
		deadline = time.Now().Add(longestWait)
	}
	return g.CallOnce(ctx, deadline, req, dst, false)
}

// travel takes as long as a packet does. Packets wait while their node is unreachable.
func (g *goTransport) travel() {
	time.Sleep(2 * networkTick / 3) // between two ticks, so that the time of a call does not vary
	g.simCluster.mu.Lock()
	delay := g.processes[g.node].packetDelay(g.net.Rand)
	g.simCluster.mu.Unlock()
	time.Sleep(delay)
	if g.isUnreachable[g.node].Load() {
		<-g.recovered
	}
}

func (g *goTransport) CallOnce(ctx context.Context, deadline time.Time, req, dst []byte, isRepeatable bool) (
	[]byte, error) {
	p, req, response := g.process(g.node), slices.Clone(req), make(chan []byte, 1)
	g.calls.Go(func() {
		defer close(response)
		ctx, cancel := context.WithDeadline(g.t.Context(), deadline)
		defer cancel()
		if g.travel(); g.process(g.node) != p { // it has restarted
			return
		}
		resp, _ := cluster.LocalCaller{Cluster: p.node}.Call(ctx, req, nil)
		if g.travel(); g.process(g.node) == p {
			response <- resp
		}
	})
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for {
		select {
		case resp, ok := <-response:
			if g.isSuspect.Store(false); !ok {
				return nil, errNoResponse
			}
			return append(dst, resp...), nil
		case <-ctx.Done():
			return nil, errors.Join(errNoResponse, ctx.Err())
		case <-time.After(silenceLimit):
			if isRepeatable && g.isUnreachable[g.node].Load() {
				g.isSuspect.Store(true)
				return nil, errNoResponse
			}
		}
	}
}

// goCall has the arguments with which a method of the Go client works on the keys of one trial.
type goCall struct {
	*client.ClusterClient
	ctx       context.Context
	space     keySpace
	a, b, end []byte // end is the upper bound of a range with both keys
}

func (g goCall) value(word string) []byte { return []byte(g.space.word(word)) }

func (g goCall) pairs(a, b string) []client.Pair {
	return []client.Pair{{Key: g.a, Value: g.value(a)}, {Key: g.b, Value: g.value(b)}}
}

// found collects the results of a read of several keys, or of callbacks.
type found struct {
	mu   sync.Mutex
	all  []string
	errs error
}

func (f *found) add(key []byte, v client.Values) error {
	f.note(fmt.Sprintf("%s=%s", key[len(key)-1:], v.All), nil)
	return nil
}

func (f *found) note(text string, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.all, f.errs = append(f.all, text), errors.Join(f.errs, err)
}

func (f *found) result(err error) (string, error) {
	slices.Sort(f.all)
	return strings.Join(f.all, " "), errors.Join(err, f.errs)
}

// okIf returns the result of a write of both keys, whose callback must run once for each.
func (f *found) okIf(err error) (string, error) {
	text, err := f.result(err)
	if text == "0 1" {
		text = "OK"
	}
	return text, err
}

func (f *found) addChanges(batch client.Changes) {
	for _, change := range batch.Keys {
		_ = f.add(change.Key, change.Values)
	}
	slices.Sort(f.all)
	f.all = slices.Compact(f.all) // an event can repeat
}

func okUnless(_ client.Written, err error) (string, error) { return "OK", err }

var (
	plainRead  = client.ReadOptions{}
	plainWrite = client.WriteOptions{}
	twoHours   = client.WriteOptions{TTL: 2 * time.Hour}
	idempotent = client.WriteOptions{IdempotencyKey: "once"}
	errCurrent = errors.New("the watcher is current")
)

const bothValues = "a=10 b=20"

// goMethod is one use of a method of client.ClusterClient.
type goMethod struct {
	name string
	like string // the Redis command with the same effect and result, or "COMMAND => RESULT" for a read
	call func(g goCall) (string, error)
}

// goMethods has the methods by the bucket that they need; those of "" work in every bucket.
var goMethods = map[string][]goMethod{"": {
	{"Put", "SET a 7", func(g goCall) (string, error) { return okUnless(g.Put(g.ctx, g.a, g.value("7"), plainWrite)) }},
	{"Put with a TTL", "SET a 7 EX 2h:s", func(g goCall) (string, error) {
		return okUnless(g.Put(g.ctx, g.a, g.value("7"), twoHours))
	}},
	{"Put with a context", "SET a 7", func(g goCall) (string, error) {
		v, err := g.Get(g.ctx, g.a, plainRead)
		if err != nil {
			return "", err
		}
		return okUnless(g.Put(g.ctx, g.a, g.value("7"), client.WriteOptions{Context: v.Context}))
	}},
	{"Delete", "DEL a", func(g goCall) (string, error) {
		_, err := g.Delete(g.ctx, g.a, plainWrite)
		return "1", err
	}},
	{"Expire", "EXPIRE a 2h:s", func(g goCall) (string, error) {
		_, err := g.Expire(g.ctx, g.a, twoHours)
		return "1", err
	}},
	{"ExpireRead", "EXPIRE a 2h:s", func(g goCall) (string, error) {
		v, err := g.Get(g.ctx, g.a, plainRead)
		if err == nil && len(v.All) > 0 {
			_, err = g.ExpireRead(g.ctx, g.a, v, twoHours)
		}
		return "1", err
	}},
	{"Apply", "MSET a 7 b 8", func(g goCall) (string, error) {
		var batch kv.Batch
		batch.Put(g.a, g.value("7"))
		batch.Put(g.b, g.value("8"))
		return okUnless(g.Apply(g.ctx, &batch, plainWrite))
	}},
	{"PutAll", "MSET a 7 b 8", func(g goCall) (string, error) {
		var f found
		return f.okIf(g.PutAll(g.ctx, g.pairs("7", "8"), plainWrite, func(i int) { f.note(fmt.Sprint(i), nil) }))
	}},
	{"PutEach", "MSET a 7 b 8", func(g goCall) (string, error) {
		var f found
		g.PutEach(g.ctx, []client.Write{{Key: g.a, Value: g.value("7")}, {Key: g.b, Value: g.value("8")}},
			func(i int, _ client.Written, err error) { f.note(fmt.Sprint(i), err) })
		return f.okIf(nil)
	}},
	{"DeleteRange", "DEL a b", func(g goCall) (string, error) {
		n, err := g.DeleteRange(g.ctx, g.a, g.end, plainWrite)
		return fmt.Sprint(n), err
	}},
	{"DeleteRangeFunc", "DEL a b", func(g goCall) (string, error) {
		announced := 0
		n, err := g.DeleteRangeFunc(g.ctx, g.a, g.end, plainWrite, func(keys [][]byte) error {
			announced += len(keys)
			return nil
		})
		return fmt.Sprint(2*n - announced), err
	}},
	{"Get", "GET a => 10", func(g goCall) (string, error) {
		v, err := g.Get(g.ctx, g.a, plainRead)
		return fmt.Sprintf("%s", v.All), err
	}},
	{"GetAll", "MGET a b => " + bothValues, func(g goCall) (string, error) {
		var f found
		keys := [][]byte{g.a, g.b}
		all, err := g.GetAll(g.ctx, keys, plainRead)
		for i, v := range all {
			_ = f.add(keys[i], v)
		}
		return f.result(err)
	}},
	{"GetEach", "MGET a b => " + bothValues, func(g goCall) (string, error) {
		var f found
		g.GetEach(g.ctx, [][]byte{g.a, g.b}, plainRead, func(i int, v client.Values, err error) {
			f.note(fmt.Sprintf("%s=%s", keyNames[i], v.All), err)
		})
		return f.result(nil)
	}},
	{"CompareAll", "MGET a b => 1", func(g goCall) (string, error) {
		differing, err := g.CompareAll(g.ctx, g.pairs("10", "8"))
		return fmt.Sprint(differing), err
	}},
	{"Scan", "MGET a b => " + bothValues, func(g goCall) (string, error) {
		var f found
		return f.result(g.Scan(g.ctx, g.a, g.end, 0, plainRead, func(key []byte, values [][]byte) error {
			return f.add(key, client.Values{All: values})
		}))
	}},
	{"ScanPrefix", "GET a => a=10", func(g goCall) (string, error) {
		var f found
		return f.result(g.ScanPrefix(g.ctx, g.a, 0, plainRead, func(key []byte, values [][]byte) error {
			return f.add(key, client.Values{All: values})
		}))
	}},
	{"ScanValues", "MGET a b => " + bothValues, func(g goCall) (string, error) {
		var f found
		return f.result(g.ScanValues(g.ctx, g.a, g.end, 0, plainRead, f.add))
	}},
	{"ScanPartitions", "MGET a b => " + bothValues, func(g goCall) (string, error) {
		var f found
		parts := slices.Compact([]ring.Partition{ring.PartitionOf(g.a), ring.PartitionOf(g.b)})
		return f.result(g.ScanPartitions(g.ctx, parts, g.a, g.end, 0, plainRead, f.add))
	}},
	{"ScanPage", "MGET a b => " + bothValues, func(g goCall) (string, error) {
		var f found
		cursor, err := g.ScanPage(g.ctx, g.a, g.end, nil, 1, plainRead, f.add)
		if err == nil {
			_, err = g.ScanPage(g.ctx, g.a, g.end, cursor, 1, plainRead, f.add)
		}
		return f.result(err)
	}},
}, atomicBucket: {
	{"PutIf", "SET a 7 NX", func(g goCall) (string, error) {
		return okUnless(g.PutIf(g.ctx, g.a, g.value("7"), client.IfAbsent, plainWrite))
	}},
	{"DeleteIf", "DELIFEQ a 10", func(g goCall) (string, error) {
		return "1", g.DeleteIf(g.ctx, g.a, client.IfValue(g.value("10")))
	}},
	{"DeleteIfWith", "DEL a", func(g goCall) (string, error) {
		return "1", g.DeleteIfWith(g.ctx, g.a, client.IfPresent, idempotent)
	}},
	{"Add", "INCRBY a 3", func(g goCall) (string, error) {
		sum, err := g.Add(g.ctx, g.a, 3, plainWrite)
		return fmt.Sprint(sum), err
	}},
	{"Add with an idempotency key", "INCRBY a 3", func(g goCall) (string, error) {
		sum, err := g.Add(g.ctx, g.a, 3, idempotent)
		return fmt.Sprint(sum), err
	}},
	{"Update", "APPEND a 7", func(g goCall) (string, error) {
		var value string
		_, err := g.Update(g.ctx, g.a, func(old []byte) ([]byte, error) {
			value = string(old) + "7"
			return []byte(value), nil
		})
		return fmt.Sprint(len(value)), err
	}},
	{"UpdateWith", "SET a 7 EX 2h:s", func(g goCall) (string, error) {
		seven := func([]byte) ([]byte, error) { return g.value("7"), nil }
		return okUnless(g.UpdateWith(g.ctx, g.a, seven, client.WriteOptions{TTL: 2 * time.Hour}))
	}},
	{"Transact", "MSET a 7 b 8", func(g goCall) (string, error) {
		r, err := g.Transact(g.ctx, client.Txn{Reads: [][]byte{g.a},
			Checks: []client.Check{{Key: g.b, If: client.IfValue(g.value("20"))}},
			Writes: []client.TxnWrite{{Key: g.a, Value: g.value("7")}, {Key: g.b, Value: g.value("8")}}})
		if err == nil && !slices.Equal(r.Reads[0].Value, g.value("10")) {
			return fmt.Sprintf("it read %q", r.Reads[0].Value), nil
		}
		return "OK", err
	}},
}, feedBucket: {
	{"Watch", "MGET a b => " + bothValues, func(g goCall) (string, error) {
		var f found
		err := g.Watch(g.ctx, g.a[:len(g.a)-1], nil, func(batch client.Changes) error {
			if f.addChanges(batch); batch.IsCurrent {
				return errCurrent
			}
			return nil
		})
		if err == errCurrent {
			err = nil
		}
		return f.result(err)
	}},
	{"NextChanges", "MGET a b => " + bothValues, func(g goCall) (string, error) {
		var f found
		var batch client.Changes
		var err error
		for !batch.IsCurrent && err == nil {
			batch, err = g.NextChanges(g.ctx, g.a[:len(g.a)-1], batch.Cursor, time.Second)
			f.addChanges(batch)
		}
		return f.result(err)
	}},
	{"CheckLoss", "GET a => 0", func(g goCall) (string, error) {
		_, undecided, err := g.CheckLoss(g.ctx, g.a[:len(g.a)-1], nil)
		return fmt.Sprint(len(undecided)), err
	}},
}}

func newGoCall(ctx context.Context, c *client.ClusterClient, bucket string, space keySpace) goCall {
	key := func(name string) []byte { return []byte(bucket + "/" + space.word(name)) }
	return goCall{c, ctx, space, key("a"), key("b"), frontend.PrefixEnd(key("b"))}
}

// run calls a method, and classifies its error.
func (g goCall) run(method goMethod) reply {
	text, err := method.call(g)
	switch {
	case errors.Is(err, client.ErrInDoubt):
		return reply{unknown, err.Error()}
	case err != nil:
		return reply{notExecuted, err.Error()}
	}
	return reply{executed, g.space.strip(text)}
}

// observe reads the keys a and b. Unlike the front ends, it sees siblings.
func (g goCall) observe(keys []string) (s state, err error) {
	for _, name := range keys {
		v, err := g.Get(g.ctx, map[string][]byte{"a": g.a, "b": g.b}[name], client.ReadOptions{Detail: true})
		if err != nil {
			return s, err
		}
		if len(v.All) > 0 {
			data := g.space.strip(strings.Trim(fmt.Sprintf("%s", v.All), "[]"))
			*s.at(name) = entry{text, data, int(v.TTL.Round(time.Hour).Hours())}
		}
	}
	return s, nil
}
