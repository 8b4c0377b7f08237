package executor

import (
	"context"
	"maps"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// This file runs commands as spanning transactions, whose keys are in several partitions.
//
// The store locks the keys of such a transaction for two round trips, except those in its home. A
// command first runs on the node of its client: it reads its declared keys in one request, if it
// reads at all, and commits with its most used hash tag as the home (hottags.go).
//
// Commands that read and write a hot key would mostly conflict in that way. After a conflict, a
// command therefore joins the leader's queue for the contended tag, as do the next ones on that
// tag. The jobs of a queue share one transaction, whose home is the partition of the queue. Their
// other keys are foreign. If those conflict too, the next attempt holds them.

// runSpanning executes a command on several hash tags, or a script without declared keys.
func (x *Executor) runSpanning(ctx context.Context, c *frontend.Command) error {
	if len(c.Keys) > 0 {
		end, err := x.awaitSpanningTurn(ctx, len(c.Keys))
		if err != nil {
			return err
		}
		defer end()
	}

	home, isContended := x.hot.use(c.Keys)
	isLarge := len(c.Keys) >= minLargeKeys // it would stall the queue
	if isContended && !isLarge {
		return x.runInQueue(ctx, c, home)
	}

	j := jobOf(c, true)
	j.done = make(chan struct{})
	r := x.newRunner(j)
	r.homeKey = home
	began := time.Now()
	if rest := r.runBatch(ctx, []*job{j}); len(rest) == 0 {
		return j.err
	}

	switch {
	case isLarge:
		return r.runHolding(ctx, j, time.Since(began))
	case r.contended != nil && !ring.IsCompanion(r.contended.key):
		x.hot.noteConflict(r.contended.key)
		return x.runInQueue(ctx, c, r.contended.key)
	case r.home != nil:
		return x.runInQueue(ctx, c, r.home.key)
	}
	return r.runAlone(ctx, j)
}

const (
	// minLargeKeys is the size from which a command may outlast an ordinary hold.
	minLargeKeys = 256
	// holdMargin is how many times as long as its last attempt such a command holds its keys.
	holdMargin = 4
)

// runHolding repeats a large command that has met a conflict. It holds all keys that it reads until
// its commit has locked them, because any of them may change in that time.
func (r *runner) runHolding(ctx context.Context, j *job, lastAttempt time.Duration) error {
	r.declaredKeys = len(j.keys)
	for range maxSlowConflicts {
		r.holdTime = max(r.holdTime, holdMargin*lastAttempt)
		j.slowConflicts = 0 // the holds need no renewal
		if len(r.checked) > 0 && j.checks == len(r.checked) {
			j.keys = keysOf(r.checked) // without those that it only writes
		}
		// Only the first read waits for the holds of others, which a hot key probably has.
		if r.contended != nil && !ring.IsCompanion(r.contended.key) {
			j.keys = slices.Concat([][]byte{r.contended.key}, j.keys)
		}

		began := time.Now()
		if rest := r.runBatch(ctx, []*job{j}); len(rest) == 0 {
			return j.err
		}
		lastAttempt = time.Since(began)
	}
	return errContended
}

// releaseHolds ends the long holds of an attempt that has failed. If that fails too, they expire.
func (r *runner) releaseHolds() {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(r.ctx), time.Second)
	defer cancel()
	checks := make([]client.Check, len(r.held)) // without a condition
	for i, k := range r.held {
		checks[i].Key = k.key
	}
	if len(checks) > 0 {
		_, _ = r.store.Transact(ctx, client.Txn{Checks: checks})
	}
}

// runInQueue executes a command in the queue for the hash tag of key.
func (x *Executor) runInQueue(ctx context.Context, c *frontend.Command, key []byte) error {
	routed := inQueueOf(c, key)
	j := jobOf(routed, true)
	err := x.runAtomic(ctx, routed, j)
	if frontend.IsTooLarge(err) && j.ignoresValues { // a leader keeps the values
		return x.runHere(ctx, j)
	}
	return err
}

// inQueueOf returns c with a further key at the beginning, which selects its queue.
func inQueueOf(c *frontend.Command, key []byte) *frontend.Command {
	routed := *c
	routed.Keys = slices.Concat([][]byte{key}, c.Keys)
	return &routed
}

// moveContender returns a job with mayMove to its sender if it has met a conflict on a key of
// another partition, so that it can join the queue of that key. It returns the other jobs.
func (r *runner) moveContender(batch []*job) []*job {
	k := r.contended
	if k == nil || !r.isForeign(k) || ring.IsCompanion(k.key) {
		return batch
	}
	check := slices.Index(r.checked, k)
	first := slices.IndexFunc(batch, func(j *job) bool { return j.checks > check })
	if check < 0 || first < 0 || batch[first].mode&mayMove == 0 || batch[first].invocation == nil {
		return batch
	}
	batch[first].finish(movedError(k.key))
	return slices.Concat(batch[:first], batch[first+1:])
}

// returnSpanning returns the jobs with foreign keys to their senders, after the outage of some
// partition has failed a batch. That must not fail the jobs which do not need the partition. It
// returns the others.
func (r *runner) returnSpanning(batch []*job) (local []*job) {
	isForeign := func(key []byte) bool { return ring.PartitionOf(key) != r.home.part }
	for _, j := range batch {
		if j.spans || slices.ContainsFunc(j.keys, isForeign) {
			j.finish(errRunAtCoordinator)
		} else {
			local = append(local, j)
		}
	}
	return local
}

// isForeign reports whether k is outside the home of a transaction that may span partitions.
func (t *snapshot) isForeign(k *entry) bool {
	return t.maySpan && t.home != nil && k.part != t.home.part
}

// coordinatingKey returns client.Txn.Home. It is nil if the transaction has not used homeKey, whose
// partition would then take part in vain. For the jobs of a queue, the store sets the home itself.
func (t *snapshot) coordinatingKey() []byte {
	if t.spans && t.homeKey != nil && (t.home.isChecked || t.home.isWritten) {
		return t.homeKey
	}
	return nil
}

// forgetForeign forgets the foreign keys of the last batch. Their writes do not pass through this
// queue, so they would soon be outdated.
func (t *snapshot) forgetForeign() {
	switch {
	case !t.spans:
	case len(t.held) > 0:
		t.forgetAll()
	default:
		maps.DeleteFunc(t.keys, func(_ string, k *entry) bool {
			if t.isForeign(k) {
				t.keptBytes -= len(k.was.Value)
			}
			return t.isForeign(k)
		})
	}
	t.spans = false
}

// ConfirmReads implements source. Held keys need no confirmation, which would release them.
func (t *snapshot) ConfirmReads() error {
	if t.spans && len(t.held) == 0 && !t.isConfirmed() {
		t.confirmReads()
	}
	return t.readErr
}

// confirmReads confirms the conditions in as many requests as they need. All keys were read before
// the first of those, so they all had their states at that moment.
func (t *snapshot) confirmReads() {
	t.confirmGuesses() // a guess may be a state that its key has reached only later
	for rest := t.checked; len(rest) > 0 && t.readErr == nil; {
		var u usage
		n := slices.IndexFunc(rest, func(k *entry) bool {
			u.add(usage{checks: 1, bytes: len(k.key)})
			return !u.fitsPartition()
		})
		if n < 0 {
			n = len(rest)
		}
		t.failRead(t.read(nil, rest[:n], false))
		rest = rest[n:]
	}
}
