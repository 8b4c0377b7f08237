package executor

import (
	"bytes"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/localtxn"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// fetchBytes is the amount of data after which prefetching stops.
const fetchBytes = 1 << 20

// sendBytes limits the values that are replicated at the same time.
const sendBytes = wire.MaxObjectValueBytes

// eachKey runs one command on this node with a request for each key, so it is atomic only for each
// key. It serves the commands that need no transaction, and those that cannot have one: their
// bucket is not linearizable, or their keys span hash tags below feature level 11.
//
// The command works on the embedded txn (txn.go), which remembers its reads and buffers its writes.
// eachKey performs the reads for that txn, by implementing the interface source, and sends the
// writes afterward; see execute. Each key has an entry, in which was is the state that was read and
// next is the state to write. A key is checked if the command has read it, so that its write is
// conditional.
//
// Three more terms are used in this file:
//
//   - Offline: an eachKey may not send reads until connect is called. A caller can thus find out
//     cheaply whether a command needs any.
//   - A step is a group of requests that are sent concurrently. The node's frontend.Window limits
//     the requests in flight, and so decides how many a step has.
//   - A dry run simulates the commands of a MULTI before they run, and sends no writes; see
//     check.go. It sets txn.isAtomic for a command that will later run in a real transaction.
type eachKey struct {
	txn
	parent, ctx context.Context // ctx adds frontend.StoreTimeout
	cancel      context.CancelFunc
	needs       frontend.TxnOptions
	window      *frontend.Window
	dry         *dryRun // nil except in check

	isOffline      bool   // a read fails with errNeedsRead
	isOneKey       bool   // an access to a second key fails with frontend.ErrSeveralKeys
	first          *entry // the first key that was accessed
	refusesRewrite bool   // see frontend.Options.IsDefaultBucket
	hasWritten     bool   // the store has accepted a write
	hasPeeked      bool   // keys were read with Peek, so a conflict makes all reads outdated
	isNarrowed     bool   // the window has divided a step
}

// errNeedsRead ends an offline run of a command that needs a read.
var errNeedsRead = errors.New("the command needs a read")

// newEachKey returns an eachKey that is offline. It needs no cleanup unless connect is called.
func (x *Executor) newEachKey(ctx context.Context, needs frontend.TxnOptions) *eachKey {
	t := new(eachKey)
	t.init(ctx, x, needs)
	return t
}

// init resets t and makes it offline. It keeps the embedded txn, whose buffers may be reused.
func (t *eachKey) init(ctx context.Context, x *Executor, needs frontend.TxnOptions) {
	*t = eachKey{txn: t.txn, parent: ctx, ctx: ctx, needs: needs, window: x.window, isOffline: true,
		isOneKey: needs.Atomicity == frontend.AtomicityRequired, refusesRewrite: x.isDefaultBucket}
	t.source = t
	t.store = x.store
	t.node = x.localNode()
}

// connect allows reads, and starts the timeout. The caller must call close.
func (t *eachKey) connect() *eachKey {
	t.isOffline = false
	t.ctx, t.cancel = context.WithTimeout(t.parent, frontend.StoreTimeout)
	return t
}

func (t *eachKey) close() { t.cancel() }

// progressed restarts the timeout of a command with many steps. No request may be in flight.
func (t *eachKey) progressed() {
	if len(t.keys) > frontend.MaxConcurrent || t.isNarrowed {
		t.cancel()
		t.connect()
	}
}

// widen runs one step: it calls send with the number of requests that the window allows, from 1 to
// wanted. partEach is the cost of one request; see frontend.Window.Widen.
func (t *eachKey) widen(wanted, partEach int, send func(n int)) {
	if t.window.Widen(wanted, partEach, send) < wanted {
		t.isNarrowed = true
	}
}

// readNext reads at least the first of keys, and at most width of them.
func (t *eachKey) readNext(keys [][]byte, width int) (all []client.Values, err error) {
	t.widen(min(len(keys), width), t.window.BulkRead, func(n int) {
		all, err = t.store.GetAll(t.ctx, keys[:n], client.ReadOptions{})
	})
	return all, err
}

// execute runs a command to its end. Each write is conditional on the version that was read; after
// a conflict, do is called again from the beginning.
func (t *eachKey) execute(do func(t frontend.Txn) error) error {
	t.fetch(t.needs.Prefetch, fetchBytes) // after a failure the keys are read again, one by one
	for {
		err := t.attempt(do)
		if err == nil {
			err = t.commit()
		}
		if err == errConflict {
			if err = t.ctx.Err(); err == nil {
				continue
			}
		}
		if err != nil && t.hasWritten && !frontend.IsInDoubt(err) {
			return frontend.PartlyApplied(err)
		}
		return err
	}
}

// attempt calls do once and checks the writes that it has buffered.
func (t *eachKey) attempt(do func(t frontend.Txn) error) error {
	t.begin()
	if err := t.run(do); err != nil {
		return err
	}

	// Writes that are sent key by key can succeed in part. The second case below therefore refuses
	// a command that needs atomic writes, if it has several and one of them is conditional. The
	// exception is a dry run of a command that will have a transaction.
	isLinearizable := !slices.ContainsFunc(t.checked, func(k *entry) bool {
		return !k.isLinearizable
	})
	switch {
	case t.needs.IsLinearizable && !isLinearizable:
		return client.ErrNotLinearizable
	case t.needsAtomicWrites() && !(t.isAtomic && isLinearizable) && len(t.writes) > 1 &&
		slices.ContainsFunc(t.writes, func(k *entry) bool { return k.isChecked }):
		return frontend.ErrSeveralKeys
	}

	if err := t.checkSizes(); err != nil {
		return err
	}
	return t.reserveCommit()
}

// needsAtomicWrites reports whether writes that depend on a read must be committed together. That
// is so for AtomicityRequired and AtomicityPreferred.
func (t *eachKey) needsAtomicWrites() bool {
	return t.needs.Atomicity <= frontend.AtomicityPreferred
}

// reserveCommit reserves memory for replicating the writes. It counts only the values that the
// command has computed from a read. Those that the client has sent are covered, up to sendBytes, by
// the reservation for its input.
func (t *eachKey) reserveCommit() error {
	meter := t.needs.Meter
	if meter == nil || t.dry != nil {
		return nil
	}
	computed := 0
	largest := 0
	for _, k := range t.writes {
		if k.isRead {
			computed += len(k.next.Value)
			largest = max(largest, len(k.next.Value)) // above sendBytes only on a standalone node
		}
	}
	meter.Commit = memory.ReplicationCopies * min(computed, max(largest, sendBytes))
	meter.Cover()
	return meter.Err()
}

// checkSizes rejects writes that the store would accept only in part.
func (t *eachKey) checkSizes() error {
	for _, k := range t.writes {
		op := wire.Op{Kind: wire.KindWrite, Key: k.key, Value: k.next.Value}
		err := op.Check()
		if err != nil && t.isStandalone() { // a standalone node accepts larger keys and values
			err = op.CheckStandalone()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (t *eachKey) isStandalone() bool {
	_, err := t.store.Ring(t.ctx)
	return errors.Is(err, client.ErrNoCluster)
}

// hasNewFeatures reports false only if the cluster is known to behave like version 1.2.
func (t *eachKey) hasNewFeatures() bool {
	r, err := t.store.Ring(t.ctx)
	return err != nil || ring.HasNewFeatures(r.Level)
}

// admit implements source. It enforces isOneKey.
func (t *eachKey) admit(k *entry) {
	if t.first == nil {
		t.first = k
	}
	if t.isOneKey && k != t.first {
		t.failRead(frontend.ErrSeveralKeys)
	}
}

// fetch reads keys concurrently until it has read maxBytes or a read fails.
func (t *eachKey) fetch(keys [][]byte, maxBytes int) {
	for width := frontend.MaxConcurrent; len(keys) > 0 && t.bytes < maxBytes; {
		all, err := t.readNext(keys, width)
		if err != nil {
			return
		}

		size := 0
		for i := range all {
			t.rememberValues(t.entryOf(keys[i]), &all[i])
			for _, value := range all[i].All {
				size += len(value)
			}
		}

		keys = keys[len(all):]
		width = frontend.WidthAfter(size)
		t.progressed()
	}
}

// mayRead reports false if a read has failed, or may not be sent.
func (t *eachKey) mayRead() bool {
	if t.bytes > maxReadBytes {
		t.failRead(frontend.ErrTooLarge)
	}
	if t.isOffline {
		t.failRead(errNeedsRead)
	}
	return t.readErr == nil
}

// read sends one read. It reports false if this read or an earlier one has failed.
func (t *eachKey) read(key []byte, o client.ReadOptions) (v client.Values, ok bool) {
	if t.mayRead() {
		v, t.readErr = t.store.Get(t.ctx, key, o)
	}
	if t.readErr == nil && t.now == 0 {
		t.now = clockOf(&v)
	}
	return v, t.readErr == nil
}

// load implements source. It reads k, with its revision if withDetail is set. If it reads a key a
// second time, it adds only the revision: the command has already acted on the first read, so the
// write must remain conditional on it.
func (t *eachKey) load(k *entry, withDetail bool) {
	if t.dry != nil && t.dry.defers(k.key) {
		return
	}

	withDetail = withDetail && t.dry == nil
	if k.isRead && (k.hasRevision || !withDetail) {
		return
	}

	v, ok := t.read(k.key, client.ReadOptions{Detail: withDetail})
	if !ok {
		return
	}

	if !k.isRead {
		// Only a key that has never been read lacks a causal context, because forget keeps it.
		if k.context == nil {
			t.progressed() // a repeated read after a conflict is no progress
		}
		t.rememberValues(k, &v)
	}

	// The revision is used only if this read agrees with the first on whether the key exists.
	if withDetail && (len(v.All) == 0) == (k.was.Version == 0) {
		k.hasRevision = true
		k.revision = v.Revision
	}
}

// peek implements source. It reads keys that the commit does not check, such as the pages of a
// large hash. They rely on a guard, a checked key that changes whenever they do, such as the root
// of that hash. The read is therefore conditional on the checked keys of their partition.
func (t *eachKey) peek(keys []*entry) {
	if len(keys) == 0 || (t.dry != nil && t.dry.isPlanning) {
		return
	}

	part := ring.PartitionOf(keys[0].key)
	var guards []*entry
	for _, k := range t.checked {
		if !k.isDone && ring.PartitionOf(k.key) == part {
			guards = append(guards, k)
		}
	}

	// Unless the command is atomic, the checked keys may have different hash tags, and cannot share
	// a request. The actual guard is then the key that the command has accessed last.
	if !t.isAtomic && slices.Contains(guards, t.last) {
		guards = []*entry{t.last}
	}
	// In a dry run, a guard may have been written by an earlier command. The store does not have
	// that write, so it cannot check the guard.
	if slices.ContainsFunc(guards, func(k *entry) bool { return k.was.Version == uncommitted }) {
		t.failRead(errConflict)
	}

	for width := maxReadWidth; len(keys) > 0 && t.mayRead(); {
		n := min(len(keys), width)
		r, err := t.store.Transact(t.ctx, client.Txn{Checks: checksOf(guards),
			Reads: keysOf(keys[:n])})
		switch {
		case errors.Is(err, client.ErrTxnTooLarge) && n > 1:
			width = n / 2
		case errors.Is(err, client.ErrCondition):
			if t.dry == nil { // a dry run does not repeat the command
				t.forgetAll()
			}
			t.failRead(errConflict)
		case err != nil:
			t.failRead(err)
		default:
			for i, k := range keys[:n] {
				t.remember(k, &r.Reads[i])
			}
			keys = keys[n:]
			t.hasPeeked = true
		}

		if t.dry != nil {
			t.progressed() // a dry run has no retries that the timeout would have to end
		}
	}
}

// forgetAll forgets all reads, except those on which a completed write was based.
func (t *eachKey) forgetAll() {
	for _, k := range t.keys {
		if !k.isDone {
			t.forget(k)
		}
	}
}

// scan fails, because only a transaction can list keys. A dry run sees none of the stored keys.
func (t *eachKey) scan([]byte, func(key []byte) bool) {
	if t.dry == nil {
		t.failRead(frontend.ErrSeveralKeys)
	}
}

// readClock implements source. It reads the key that was accessed last, only because read takes the
// store's clock from the response.
func (t *eachKey) readClock() {
	if t.last != nil && t.dry == nil {
		t.read(t.last.key, client.ReadOptions{Detail: true})
	}
}

// ConfirmReads implements source. A script without a transaction has only one key.
func (t *eachKey) ConfirmReads() error { return t.readErr }

// clockOf returns the store's clock at a read, 0 if it was not reported. For a value that expires
// it is derived from the remaining TTL, so that the two always agree.
func clockOf(v *client.Values) int64 {
	switch {
	case v.TTL > 0 && v.TTL < math.MaxInt64: // a Duration saturates at 292 years
		return v.Expires[0].Add(-v.TTL).UnixMilli()
	case v.ReadAt.IsZero():
		return 0
	}
	return v.ReadAt.UnixMilli()
}

// rememberValues stores the result of a read in k. Of several siblings, it keeps only the first,
// which is the most recently written.
func (t *eachKey) rememberValues(k *entry, v *client.Values) {
	t.bytes -= len(k.was.Value)
	k.isRead = true
	k.was = localtxn.Held{}
	_, k.isLinearizable = wire.VersionOf(v.Context)

	// The causal context points into a response, which can hold the values of several keys. Even
	// that of a missing key would thus keep ignored values in memory.
	ignoresValues := t.needs.IgnoresValues && t.dry == nil
	k.context = v.Context
	if ignoresValues {
		k.context = bytes.Clone(v.Context)
	}

	if len(v.All) == 0 {
		return
	}

	k.was = localtxn.Held{Value: v.All[0], Version: max(v.Version, 1)}
	if v.Expires != nil && !v.Expires[0].IsZero() {
		k.was.Expires = v.Expires[0].UnixMilli()
	}
	if ignoresValues {
		budget.LeaseOf(t.ctx).Remove(len(k.was.Value))
		k.was.Value = nil
	}
	t.bytes += len(k.was.Value)
}

// commit sends the writes, several at a time, and stops after the first failure. It returns
// errConflict if a key has changed or expired after it was read.
func (t *eachKey) commit() (err error) {
	// The savepoints of txn are no longer needed, because nothing is rolled back from here on. In a
	// burst, their undo records would take a third of the memory of the waiting commands.
	t.marks[stepStart].undo = nil
	t.marks[commandStart].undo = nil

	var conflict error
	for rest := t.writes; len(rest) > 0; {
		part, errs := t.sendNext(rest)
		rest = rest[len(part):]
		for i, k := range part {
			switch {
			case k.isDone: // an earlier attempt has written it
			case errs[i] == nil:
				k.isDone = true
				t.hasWritten = true
				t.progressed()
			case t.isConflict(k, errs[i]):
				conflict = errConflict
			case !frontend.IsInDoubt(err): // a rejection must not hide an unknown outcome
				err = errs[i]
			}
		}

		if err != nil {
			return err
		}
	}

	if conflict != nil && t.hasPeeked {
		t.forgetAll()
	}
	return conflict
}

// sendNext concurrently sends a prefix of the given writes, and returns it with their errors.
func (t *eachKey) sendNext(writes []*entry) (part []*entry, errs []error) {
	part = withinSendBytes(writes[:min(len(writes), frontend.MaxTogether)])
	needsOwnRequest := func(k *entry) bool { return k.isDone || !k.isBlindPut() }
	if slices.ContainsFunc(part, needsOwnRequest) {
		part = part[:min(len(part), frontend.MaxConcurrent)]
	}
	t.widen(len(part), t.window.Plain, func(n int) {
		part = part[:n]
		if n > 1 && !slices.ContainsFunc(part, needsOwnRequest) {
			errs = t.putTogether(part)
		} else {
			errs = t.sendEach(part)
		}
	})
	return part, errs
}

// sendEach sends a request for each write that is not done, concurrently, and returns their errors.
func (t *eachKey) sendEach(writes []*entry) []error {
	errs := make([]error, len(writes))
	frontend.Concurrently(len(writes), func(i int) {
		if !writes[i].isDone {
			errs[i] = writeError(t.send(writes[i]))
		}
	})
	return errs
}

// withinSendBytes returns the first write, and as many of the next ones as fit in sendBytes.
func withinSendBytes(writes []*entry) []*entry {
	size := 0
	for i, k := range writes {
		size += len(k.next.Value)
		if i > 0 && size > sendBytes {
			return writes[:i]
		}
	}
	return writes
}

// expiryPause limits the rate of retries while this node considers a value expired and the leader
// of its partition, whose clock is slightly behind, does not yet.
const expiryPause = 2 * time.Millisecond

// isConflict reports whether a write was refused because the key is no longer as it was read, and
// prepares the key for the next attempt.
func (t *eachKey) isConflict(k *entry, err error) bool {
	// A failed condition reports the current state of the key, which saves reading it again. That
	// state lacks the revision, so a key whose revision is needed is forgotten instead.
	other, isOther := errors.AsType[*client.ConditionError](err)
	switch {
	case frontend.IsInDoubt(err):
		return false
	case isOther && !k.hasRevision:
		t.bytes += len(other.Value) - len(k.was.Value)
		k.was = localtxn.Held{Value: other.Value, Expires: int64(other.Expires),
			Version: other.Version}
		return true
	case isPast(err), errors.Is(err, kv.ErrNotFound): // the value has expired, or is gone
		time.Sleep(expiryPause)
	case !isOther:
		return false
	}
	t.forget(k)
	return true
}

// send writes one key. If the store refuses a put because its expiry has passed, send deletes the
// key instead. The exception is a put that only keeps the expiry that was read: the value has then
// expired while the command ran, so send returns the error, which isConflict treats as a conflict.
func (t *eachKey) send(k *entry) (err error) {
	// A bucket that is not linearizable has no conditional writes. If the command allows it, such a
	// key is written with the causal context of its read, which replaces the values that were seen.
	isBlind := !k.isRead || (t.needs.AllowsBlindWrite && !k.isLinearizable)
	var seen []byte
	if isBlind && k.isRead {
		seen = k.context
	}

	if k.next.Version > 0 { // a put; the version 0 means a delete
		var w client.Written
		o := k.options()
		o.Context = seen
		switch {
		case seen != nil && k.was.Version > 0 && bytes.Equal(k.was.Value, k.next.Value):
			// Only the expiry changes. Writing the value back could undo a write or a delete.
			read := client.Values{All: [][]byte{k.next.Value}, Context: seen}
			w, err = t.store.ExpireRead(t.ctx, k.key, read, o)
		case isBlind && k.isRead && t.refusesRewrite && t.hasNewFeatures():
			// The put depends on the read, so it would undo a write or a delete in between.
			return client.ErrNotLinearizable
		case isBlind:
			w, err = t.store.Put(t.ctx, k.key, k.next.Value, o)
		default:
			w, err = t.store.PutIf(t.ctx, k.key, k.next.Value, k.condition(), o)
		}

		if err == nil {
			k.report(w.Version)
		}
		if !isPast(err) || k.keepsExpiry() {
			return err
		}
	}

	if isBlind {
		_, err = t.store.Delete(t.ctx, k.key, client.WriteOptions{Context: seen})
		return err
	}
	return t.store.DeleteIf(t.ctx, k.key, k.condition())
}
