package redis

import (
	"cmp"
	"errors"
	"slices"
	"sync/atomic"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/redis/resp"
	"kvd/lsm/budget"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// Limits of a transaction that is not atomic.
const (
	// maxSequential commands run strictly in order. A longer transaction is a bulk load, which
	// keeps the order only within each hash tag so that its writes can share syncs.
	maxSequential = 100
	// transactionWorkers is how many commands of a long transaction are in flight.
	transactionWorkers = 64
)

// executeMulti executes the commands between MULTI and EXEC. They are atomic if their keys have one
// hash tag and they fit in one transaction. If that is not so or not possible, they are first
// checked as a whole, and then applied one by one.
func (b *batch) executeMulti() error {
	c, isWatched := b.command(), len(b.watched) > 0
	hasOneKey := frontend.HaveOneKey(c.Keys)
	if frontend.HaveOneTag(c.Keys) {
		c.Options.HasFallback = !isWatched && !hasOneKey
		err := b.server.executor.Execute(b.ctx, c)
		hasFallback := errors.Is(err, client.ErrNotLinearizable) || c.Options.HasFallback &&
			(errors.Is(err, client.ErrTxnUnsupported) || frontend.IsTooLarge(err))
		if isWatched || !hasFallback {
			return err
		}
		b.discardReplies() // nothing was applied
	}
	if isWatched {
		return errWatchKeys
	}
	t := transaction{batch: b, hasOneKey: hasOneKey, results: make([]result, len(b.reqs))}
	if err := t.check(); err != nil {
		return err
	}
	t.apply()
	failure := t.failure.Load()
	b.hasStoreFailed = failure != nil && frontend.MayStall(*failure)
	return t.reply()
}

// transaction is the execution of a MULTI that is not atomic.
type transaction struct {
	batch      *batch
	hasOneKey  bool
	results    []result
	failure    atomic.Pointer[error] // the first failure of the store; no command starts after it
	hasWritten atomic.Bool           // a command has, or may have, changed a key
}

// result is the outcome of one command. The zero value is that of a command that was skipped.
type result struct {
	reply []byte
	err   error

	hits, misses int
}

// check refuses a transaction that would fail after its first write.
func (t *transaction) check() error {
	reqs := t.batch.reqs
	var commands []frontend.Command
	meter := t.batch.meter
	sizes, total := make([]int, len(reqs)), 0 // of the replies
	for i := range reqs {
		if reqs[i].isPlaceholder() {
			continue
		}
		part := t.batch.part(i)
		commands = append(commands, frontend.Command{Options: part.needs(), Keys: part.storeKeys(),
			Do: func(txn frontend.Txn) error {
				b := t.batch.part(i)
				b.isTransaction = true // a reply that is too large fails the transaction
				err := b.work(txn)
				total += len(b.w.Out) - sizes[i]
				sizes[i] = len(b.w.Out)
				if total > resp.MaxBytes {
					err = errTooLarge
				}
				refusal := b.meter.Refusal()
				b.meter.Keep(0)
				meter.Reply = total
				if !meter.Cover() || err == memory.ErrShort {
					return cmp.Or(refusal, meter.Refusal(), budget.ErrExhausted)
				}
				return err
			}})
	}
	if len(commands) < 2 && t.hasOneKey {
		return nil // a single write checks itself
	}
	defer meter.Keep(0) // the commands reserve their memory again
	return t.batch.server.executor.Check(t.batch.ctx, commands)
}

// apply runs the commands. Those on one hash tag go to the same worker, which keeps their order. A
// command that spans workers waits for all commands before it.
func (t *transaction) apply() {
	reqs := t.batch.reqs
	queues := make([][]int, transactionWorkers)
	drain := func() {
		busy := slices.DeleteFunc(slices.Clone(queues), func(l []int) bool { return len(l) == 0 })
		frontend.Concurrently(len(busy), func(worker int) {
			for _, i := range busy[worker] {
				t.execute(i)
			}
		})
		clear(queues)
	}
	for i := range reqs {
		switch worker, ok := workerOf(&reqs[i]); {
		case reqs[i].isPlaceholder():
		case ok && len(reqs) > maxSequential && !t.batch.mayAccessAnyKey(&reqs[i]):
			queues[worker] = append(queues[worker], i)
		default:
			drain()
			t.execute(i)
		}
	}
	drain()
}

// workerOf returns the worker for a command, if all its keys map to the same one.
func workerOf(r *request) (worker int, ok bool) {
	for i, key := range r.keys.of(r.args) {
		next := int(ring.PartitionOf(key)) % transactionWorkers
		if i > 0 && next != worker {
			return 0, false
		}
		worker = next
	}
	return worker, true
}

func (t *transaction) execute(i int) {
	if t.failure.Load() != nil {
		return
	}
	b := t.batch.part(i)
	b.isPartOfMulti = true
	err := b.executeCommand()
	b.meter.Keep(cap(b.w.Out))
	t.results[i] = result{b.w.Out, err, b.call.hits, b.call.misses}
	if b.Writes() && (err == nil || frontend.IsInDoubt(err)) {
		t.hasWritten.Store(true)
	}
	// An invalid command fails alone, as in Redis. After a failure of the store, going on would
	// apply commands out of order, and each might wait for its own timeout.
	if isStoreFailure(err) {
		t.failure.CompareAndSwap(nil, &err)
	}
}

// reply writes the elements of the reply to EXEC. If the transaction failed before it changed
// anything, reply returns the error instead, so that the client can retry it as a whole.
func (t *transaction) reply() error {
	if failure := t.failure.Load(); failure != nil && !t.hasWritten.Load() {
		return *failure
	}
	b := t.batch
	for i, r := range t.results {
		switch {
		case b.reqs[i].isPlaceholder():
			_ = b.reqs[i].on(&call{Writer: b.w}) // it only records the position
		case r.err != nil:
			b.w.Error(withoutRetry(formatError(r.err)))
		case r.reply == nil:
			b.w.Error(string(errSkipped))
		default:
			b.w.Out = append(b.w.Out, r.reply...)
			b.call.hits, b.call.misses = b.call.hits+r.hits, b.call.misses+r.misses
			t.results[i].reply = nil // the copy takes over its memory
		}
	}
	b.done = len(b.reqs)
	return nil
}
