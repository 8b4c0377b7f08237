package frontend

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"kvd/replication/client"
)

// maxTogether is the maximum number of one client's keys that share multi-key requests.
const maxTogether = 64

// widthAfter returns how many keys to process at once, after the previous ones have read the
// given amount of data. The first step of a command or pipeline has MaxConcurrent keys. Wider steps
// follow only small values, which bounds the memory that one client's reads take.
func widthAfter(bytes int) int {
	if bytes > MaxBatchBytes/4 {
		return MaxConcurrent
	}
	return maxTogether
}

// Independent is a sequence of commands that may run concurrently; see CountIndependent.
type Independent struct {
	Len int
	// Command returns command i, with its one key. It returns false for any other command, and for
	// one that is not a transaction. Do may be called for a command that is then not executed, so
	// it must write its reply to a buffer of the command.
	Command func(i int) (Command, bool)
	// Alone executes command i by itself.
	Alone func(i int) error
}

// TransactEach executes a non-empty prefix of commands concurrently, each as by Transact, and
// returns their errors. Commands that only read their key share a multi-key request, and so do
// commands that only set it. The prefix ends before the other commands exceed MaxConcurrent.
// bytesRead is the size of the values that the shared request has returned.
func (o *Options) TransactEach(ctx context.Context, commands Independent) (errs []error,
	bytesRead int) {
	if commands.Len == 1 {
		return []error{commands.Alone(0)}, 0
	}
	storeCtx, cancel := context.WithTimeout(ctx, StoreTimeout)
	defer cancel()
	g := together{ctx: storeCtx, store: o.Store, commands: commands}
	g.classify()
	tasks := []func(){g.read, g.write}
	for _, i := range g.others {
		tasks = append(tasks, func() { g.errs[i] = commands.Alone(i) })
	}
	Concurrently(len(tasks), func(i int) { tasks[i]() })
	return g.errs, g.bytesRead
}

// together is one call of TransactEach.
type together struct {
	ctx      context.Context
	store    Store
	commands Independent

	reads        []sharedRead
	writes       []txnWrite
	writeIndexes []int // the commands of writes
	others       []int
	errs         []error // by command
	bytesRead    int
}

// sharedRead is a read-only command, with its index.
type sharedRead struct {
	Command
	index int
}

// errNeedsRead ends the run of a command that needs a read of its own.
var errNeedsRead = errors.New("the command needs a read")

// newTxn returns a transaction that cannot read from the store.
func (g *together) newTxn(needs TxnOptions) *optimisticTxn {
	return &optimisticTxn{parent: g.ctx, ctx: g.ctx, cancel: func() {}, store: g.store,
		keys: map[string]*txnKey{}, needs: needs, isOffline: true}
}

// classify chooses the prefix and sorts its commands. It runs each command that may write, to see
// whether it sets its key without a read.
func (g *together) classify() {
	for i := 0; i < g.commands.Len && len(g.others) < MaxConcurrent; i++ {
		g.errs = append(g.errs, nil)
		c, ok := g.commands.Command(i)
		if ok && c.Options.IsReadOnly {
			g.reads = append(g.reads, sharedRead{c, i})
			continue
		}
		if ok {
			t := g.newTxn(c.Options)
			if t.run(c.Do) == nil && len(t.order) == 1 && t.order[0].isBlindPut() {
				g.writes = append(g.writes, txnWrite{t, t.order[0]})
				g.writeIndexes = append(g.writeIndexes, i)
				continue
			}
		}
		g.others = append(g.others, i)
	}
}

func (g *together) write() {
	for j, err := range putTogether(g.ctx, g.store, g.writes) {
		g.errs[g.writeIndexes[j]] = err
	}
}

// read executes the read-only commands. Those that need more than the value of their key, such as
// the store's clock, then run alone.
func (g *together) read() {
	if len(g.reads) == 0 {
		return
	}
	keys, values := make([][]byte, len(g.reads)), make([]client.Values, len(g.reads))
	for j, r := range g.reads {
		keys[j] = r.Keys[0]
	}
	g.store.GetEach(g.ctx, keys, client.ReadOptions{}, func(j int, v client.Values, err error) {
		values[j], g.errs[g.reads[j].index] = v, err
	})
	var rest []int
	for j, r := range g.reads {
		if g.errs[r.index] != nil {
			continue
		}
		for _, value := range values[j].All {
			g.bytesRead += len(value)
		}
		t := g.newTxn(r.Options)
		t.remember(t.at(keys[j]), &values[j])
		if g.errs[r.index] = t.run(r.Do); t.readErr != nil || len(t.order) > 0 {
			rest = append(rest, r.index)
		}
	}
	var next atomic.Int64
	Concurrently(min(len(rest), MaxConcurrent), func(int) {
		for j := int(next.Add(1)) - 1; j < len(rest); j = int(next.Add(1)) - 1 {
			g.errs[rest[j]] = g.commands.Alone(rest[j])
		}
	})
}

// txnWrite is the buffered write of a key in a transaction.
type txnWrite struct {
	txn *optimisticTxn
	key *txnKey
}

// isBlindPut reports whether the buffered write sets a key that the transaction has not read.
func (k *txnKey) isBlindPut() bool { return !k.isRead && k.next.Version > 0 }

// putTogether sends blind puts as multi-key requests, and returns their errors as classified by
// writeError.
func putTogether(ctx context.Context, s Store, all []txnWrite) []error {
	if len(all) == 0 {
		return nil
	}
	writes, errs := make([]client.Write, len(all)), make([]error, len(all))
	for i, w := range all {
		writes[i] = client.Write{Key: w.key.key, Value: w.key.next.Value, Options: w.key.options()}
	}
	s.PutEach(ctx, writes, func(i int, w client.Written, err error) {
		errs[i] = err
		all[i].key.reportVersion(w)
	})
	var past []int // their expiry time has passed, which makes them deletes
	for i, err := range errs {
		if errs[i] = writeError(err); isPast(err) {
			past = append(past, i)
		}
	}
	Concurrently(len(past), func(j int) {
		w := all[past[j]]
		errs[past[j]] = writeError(w.txn.send(w.key))
	})
	return errs
}

// nextWrites returns the first of the given writes that a transaction sends at once.
func nextWrites(order []*txnKey) (part []*txnKey, areBlindPuts bool) {
	part = order[:min(len(order), maxTogether)]
	needsOwnRequest := func(k *txnKey) bool { return k.isDone || !k.isBlindPut() }
	if len(part) > 1 && !slices.ContainsFunc(part, needsOwnRequest) {
		return part, true
	}
	return order[:min(len(order), MaxConcurrent)], false
}
