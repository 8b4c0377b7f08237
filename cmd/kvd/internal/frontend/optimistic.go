package frontend

import (
	"bytes"
	"cmp"
	"context"
	"slices"

	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/wire"
)

const (
	// maxReadBytes limits the data that one transaction reads.
	maxReadBytes = 64 << 20
	// fetchBytes is the amount of data after which prefetching stops.
	fetchBytes = 1 << 20
)

// runOptimistic runs do as an optimistic transaction on the keys of a cluster, or of a bucket that
// is not linearizable. Each write is conditional on the version that was read; after a conflict, do
// is called again from the beginning.
//
// If a read fails, runOptimistic returns that error and writes nothing, whatever do made of the
// missing value.
func runOptimistic(ctx context.Context, s Store, needs TxnOptions, do func(t Txn) error) error {
	t := newOptimisticTxn(ctx, s)
	defer t.close()
	t.needs = needs
	t.fetch(needs.Prefetch, fetchBytes) // after a failure the keys are read again, one by one
	for {
		isDone, err := false, t.run(do)
		if err == nil {
			isDone, err = t.commit()
		}
		if err == nil && !isDone {
			err = t.ctx.Err()
		}
		if err != nil && t.hasWritten && !IsInDoubt(err) {
			return PartlyApplied(err)
		}
		if isDone || err != nil {
			return err
		}
	}
}

// optimisticTxn implements Txn on a Store. It buffers writes until commit. It never judges expiry
// by the local clock: a value that the store returns has not expired.
type optimisticTxn struct {
	parent, ctx context.Context // ctx adds StoreTimeout
	cancel      context.CancelFunc

	store Store
	keys  map[string]*txnKey
	order []*txnKey // keys with a buffered write, in the order written
	last  *txnKey   // the most recently accessed key
	now   int64     // the store's clock in this attempt; 0: not requested yet
	runs  int       // calls of run so far
	needs TxnOptions
	bytes int     // total size of the values read
	dry   *dryRun // nil except in Check

	isOffline  bool  // a read fails with errNeedsRead; see TransactEach
	readErr    error // the first failed read; it fails the whole transaction
	hasWritten bool  // the store has accepted a write

	stepErr error  // fails only the current step
	undo    []undo // the writes of the current step
}

// txnKey holds what a transaction has read from a key, and its buffered write.
type txnKey struct {
	key            []byte
	isRead         bool
	usedIn         int  // the last run that depended on what was read
	isLinearizable bool // the key's bucket supports conditional writes
	was            replication.Held
	context        []byte
	hasRevision    bool
	revision       uint64

	pending
	isDone bool // the write has been applied, so a retry skips it
}

// pending is the buffered write of a key.
type pending struct {
	isWritten bool
	next      replication.Held // Version 0 means a delete
	ttl       int64            // if not 0, it is sent in place of next.Expires
	report    *uint64          // see ReportVersion
}

// undo is the buffered state of a key before a write.
type undo struct {
	k *txnKey
	pending
}

func newOptimisticTxn(ctx context.Context, s Store) *optimisticTxn {
	t := &optimisticTxn{parent: ctx, store: s, keys: map[string]*txnKey{}}
	t.ctx, t.cancel = context.WithTimeout(ctx, StoreTimeout)
	return t
}

func (t *optimisticTxn) close() { t.cancel() }

// progressed restarts the timeout of a command with many keys. No request may be in flight.
func (t *optimisticTxn) progressed() {
	if len(t.keys) > MaxConcurrent {
		t.cancel()
		t.ctx, t.cancel = context.WithTimeout(t.parent, StoreTimeout)
	}
}

// run calls do once and checks the writes that it buffered.
func (t *optimisticTxn) run(do func(t Txn) error) error {
	for _, k := range t.order {
		k.pending = pending{}
	}
	t.now, t.order = 0, t.order[:0]
	t.runs++
	err := do(t)
	if err = cmp.Or(t.readErr, err, t.Step()); err != nil {
		return err
	}
	if t.needs.IsLinearizable && !t.readsAreLinearizable() {
		return client.ErrNotLinearizable
	}
	return t.check()
}

func (t *optimisticTxn) Fail(err error) { t.stepErr = cmp.Or(t.stepErr, err) }

func (t *optimisticTxn) Step() error {
	err := cmp.Or(t.readErr, t.stepErr)
	if err != nil {
		for _, u := range slices.Backward(t.undo) {
			if u.k.pending = u.pending; !u.isWritten {
				t.order = t.order[:len(t.order)-1]
			}
		}
	}
	t.stepErr, t.undo = nil, t.undo[:0]
	return err
}

// readsAreLinearizable reports whether all keys that were read are in a linearizable bucket.
func (t *optimisticTxn) readsAreLinearizable() bool {
	for _, k := range t.keys {
		if k.isRead && !k.isLinearizable {
			return false
		}
	}
	return true
}

func (t *optimisticTxn) at(key []byte) *txnKey {
	k := t.keys[string(key)]
	if k == nil {
		k = &txnKey{key: bytes.Clone(key)}
		t.keys[string(key)] = k
	}
	t.last = k
	return k
}

// fetch reads keys concurrently until it has read maxBytes or a read fails.
func (t *optimisticTxn) fetch(keys [][]byte, maxBytes int) {
	for width := MaxConcurrent; len(keys) > 0 && t.bytes < maxBytes; {
		part, before := keys[:min(len(keys), width)], t.bytes
		all, err := t.store.GetAll(t.ctx, part, client.ReadOptions{})
		if err != nil {
			return
		}
		for i := range all {
			t.remember(t.at(part[i]), &all[i])
		}
		keys, width = keys[len(part):], widthAfter(t.bytes-before)
		t.progressed()
	}
}

// read sends one read. It reports false if this read or an earlier one has failed.
func (t *optimisticTxn) read(key []byte, o client.ReadOptions) (v client.Values, ok bool) {
	if t.bytes > maxReadBytes {
		t.readErr = cmp.Or(t.readErr, ErrTooLarge)
	}
	if t.isOffline {
		t.readErr = errNeedsRead
	}
	if t.readErr == nil {
		v, t.readErr = t.store.Get(t.ctx, key, o)
	}
	if t.readErr == nil && t.now == 0 {
		t.now = clockOf(&v)
	}
	return v, t.readErr == nil
}

// load makes sure that a key has been read. A second read adds only the revision: commands have
// already acted on the first, so the write must remain conditional on it.
func (t *optimisticTxn) load(k *txnKey, withDetail bool) {
	k.usedIn = t.runs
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
		if k.context == nil {
			t.progressed() // a repeated read after a conflict is no progress
		}
		t.remember(k, &v)
	}
	if withDetail && (len(v.All) == 0) == (k.was.Version == 0) {
		k.hasRevision, k.revision = true, v.Revision
	}
}

func (t *optimisticTxn) remember(k *txnKey, v *client.Values) {
	t.bytes -= len(k.was.Value)
	k.isRead, k.context, k.was = true, v.Context, replication.Held{}
	_, k.isLinearizable = wire.VersionOf(v.Context)
	if len(v.All) == 0 {
		return
	}
	k.was = replication.Held{Value: v.All[0], Version: max(v.Version, 1)}
	if v.Expires != nil && !v.Expires[0].IsZero() {
		k.was.Expires = v.Expires[0].UnixMilli()
	}
	t.bytes += len(k.was.Value)
}

func (t *optimisticTxn) Get(key []byte) replication.Held {
	k := t.at(key)
	if k.isWritten {
		return t.written(k)
	}
	if t.load(k, false); !k.isRead {
		return replication.Held{}
	}
	return k.was
}

func (t *optimisticTxn) Peek(keys ...[]byte) []replication.Held {
	states := make([]replication.Held, len(keys))
	for i, key := range keys {
		states[i] = t.Get(key)
	}
	return states
}

func (t *optimisticTxn) IsAtomic() bool { return false }

func (t *optimisticTxn) Has(key []byte) replication.Held {
	h := t.Get(key)
	h.Value = nil
	return h
}

func (t *optimisticTxn) Revision(key []byte) uint64 {
	k := t.at(key)
	if t.load(k, true); k.was.Version > 0 {
		return k.was.Version
	}
	return k.revision
}

func (t *optimisticTxn) Bytes() int { return t.bytes }

func (t *optimisticTxn) Put(key, value []byte, expires int64) {
	k := t.at(key)
	next := replication.Held{Value: value, Expires: expires, Version: 1}
	if k.ttl > 0 && expires > 0 && expires == k.next.Expires { // it keeps the TTL of a PutFor
		t.write(k, next, k.ttl)
		return
	}
	if k.next.Version > 0 && k.was.Version == 0 && expires > 0 && expires <= t.Now() {
		t.Delete(key) // which records for WATCH that the key has existed
		return
	}
	t.write(k, next, 0)
}

func (t *optimisticTxn) PutFor(key, value []byte, ttl int64) {
	t.write(t.at(key), replication.Held{Value: value, Version: 1}, min(ttl, wire.MaxExpires))
}

func (t *optimisticTxn) Delete(key []byte) {
	k := t.at(key)
	if k.next.Version > 0 && k.was.Version == 0 {
		// A key that is created and deleted in one transaction has changed for WATCH. Only a
		// delete that is conditional on the revision records that.
		t.load(k, true)
	}
	t.write(k, replication.Held{}, 0)
}

func (t *optimisticTxn) write(k *txnKey, next replication.Held, ttl int64) {
	if !k.isWritten {
		t.order = append(t.order, k)
	}
	t.undo = append(t.undo, undo{k, k.pending})
	k.pending = pending{true, next, ttl, nil}
}

func (t *optimisticTxn) ReportVersion(key []byte, dst *uint64) { t.at(key).report = dst }

func (p *pending) reportVersion(w client.Written) {
	if p.report != nil && w.Version > 0 {
		*p.report = w.Version
	}
}
