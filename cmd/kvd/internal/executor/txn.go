package executor

import (
	"bytes"
	"cmp"
	"math"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/localtxn"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// maxReadBytes limits the data that one command reads.
const maxReadBytes = 64 << 20

// uncommitted is the version of a buffered write. No stored value has it.
const uncommitted = math.MaxUint64

// txn implements frontend.Txn, which describes most of its exported methods. It is an optimistic
// transaction: it reads through a source and buffers its writes. The source embeds the txn and
// commits it, and is either a snapshot (snapshot.go), which commits all keys atomically, or an
// eachKey (eachkey.go), which sends a request for each key. A value that the store returns counts
// as not expired, whatever the clock says. Only buffered writes are compared with [txn.Now].
//
// It uses these terms:
//
//   - A key is checked, or is a condition, if a command has read it. The commit succeeds only if
//     that key is unchanged.
//   - A key that is read with Peek is not checked. It relies on a guard, which is a checked key
//     that changes whenever it does. For example, the root of a large hash guards its pages.
//   - A command is one call of run, and a txn may run several, a batch, before it commits. A
//     command may consist of several requests of a client, as a MULTI does. Each of those is a
//     step, whose writes can be rolled back separately. (frontend.Txn calls such a request a
//     command.)
//   - A version identifies a stored value, and is 0 for an absent key. A revision also exists for
//     an absent key, so it reveals that a key was created and deleted again.
type txn struct {
	source  source
	store   frontend.Store
	node    *node.Node // on which the transaction runs; nil in some tests
	keys    map[string]*entry
	writes  []*entry // in the order first written
	checked []*entry // the keys on whose state the result depends
	last    *entry   // the most recently accessed key
	now     int64    // the store's clock in this attempt; 0: not requested yet
	bytes   int      // total size of the values read

	// declared is the key of a plain command, or nil. It is not in keys, which saves allocations.
	declared *entry
	caches   ring.CacheBuckets // see frontend.CacheOf

	isAtomic bool // see frontend.IsAtomic
	// isNoted means that the commit may have to carry the command's result, so that the next
	// partition leader can respond with it if this node fails; see noteResults in batch.go.
	isNoted bool
	// guardsAt is the highest entry.readAt of any checked key. Any of them may be a guard, so no
	// guard was read later than this.
	guardsAt int

	pages optionalPages // whether to store lists and sorted sets in pages; see optionalpages.go

	readErr error        // the first failed read; it fails the whole command
	stepErr error        // fails only the current step
	marks   [2]savepoint // where the current step and the current command began
}

// source is how a txn reads. Its methods report a failure in txn.readErr.
type source interface {
	// admit is called for each access to a key other than by Peek.
	admit(k *entry)
	// load makes sure that k has been read, with its revision and the clock if withDetail is set.
	load(k *entry, withDetail bool)
	// peek reads guarded keys; see frontend.Txn.Peek.
	peek(keys []*entry)
	// scan visits the stored keys that have a prefix, until visit returns false.
	scan(prefix []byte, visit func(key []byte) bool)
	// readClock sets txn.now, if the store reports its clock.
	readClock()
	// ConfirmReads implements the function of the same name in package frontend.
	ConfirmReads() error
}

// entry holds what a transaction has read from a key, and its buffered write.
type entry struct {
	key            []byte
	part           ring.Partition // not set in txn.declared
	isRead         bool
	isChecked      bool          // it is in txn.checked
	isLinearizable bool          // the key's bucket supports conditional writes
	was            localtxn.Held // the stored state, if isRead; Version 0 means absent
	hasRevision    bool
	revision       uint64 // unlike a version, it also exists for an absent key

	pending
	savedAt    [2]int // for each of txn.marks, the last savepoint with an undo of this key
	writeIndex int    // in txn.writes, if isWritten

	// Only for eachKey.
	context []byte // the causal context of the read
	isDone  bool   // the write has been applied, so a retry skips it

	// Only for a snapshot, which numbers its read requests and uses those numbers as times.
	readAt int // the request that has read was, or has written it without a condition
	seenAt int // the last request that has confirmed was
}

// pending is the buffered write of a key.
type pending struct {
	isWritten bool
	next      localtxn.Held // Version 0 means a delete
	ttl       int64         // if not 0, it is sent in place of next.Expires
	reports   []*uint64     // see ReportVersion
}

// The indexes of txn.marks.
const (
	stepStart = iota
	commandStart
)

// savepoint is a state of the buffered writes to which a txn can return.
type savepoint struct {
	id     int
	writes int    // the length of txn.writes
	undo   []undo // at most one for each key
}

// undo is the buffered state of a key at a savepoint.
type undo struct {
	k *entry
	pending
}

// begin discards the writes and conditions of an earlier attempt, but keeps what it has read.
func (t *txn) begin() {
	for _, k := range t.writes {
		k.pending = pending{}
	}
	t.uncheck(0)
	t.now = 0
	t.writes = t.writes[:0]
	t.last = nil
}

// emptied returns a new transaction that takes over the buffers of t.
func (t *txn) emptied() txn {
	t.mark(stepStart)
	t.mark(commandStart)
	return txn{writes: t.writes[:0], checked: t.checked[:0], marks: [2]savepoint{
		{undo: t.marks[stepStart].undo}, {undo: t.marks[commandStart].undo}}}
}

// uncheck removes all conditions but the first n.
func (t *txn) uncheck(n int) {
	for _, k := range t.checked[n:] {
		k.isChecked = false
	}
	t.checked = t.checked[:n]
}

// run executes one command. If the command fails, its writes are discarded. A failed read is the
// error, whatever do has made of the missing value.
func (t *txn) run(do func(t frontend.Txn) error) error {
	t.readErr = nil
	t.stepErr = nil
	t.mark(stepStart)
	t.mark(commandStart)
	err := do(t)
	if err = cmp.Or(t.readErr, err, t.stepErr); err != nil {
		t.rollBack(commandStart)
	}
	return err
}

// mark sets the savepoint at level, which is stepStart or commandStart, to the current state.
func (t *txn) mark(level int) {
	m := &t.marks[level]
	clear(m.undo)
	*m = savepoint{id: m.id + 1, writes: len(t.writes), undo: m.undo[:0]}
}

// rollBack discards the writes since the savepoint at level. The conditions remain.
func (t *txn) rollBack(level int) {
	m := &t.marks[level]
	for _, u := range m.undo {
		u.k.pending = u.pending
	}
	t.writes = t.writes[:m.writes]
}

// hasCommandWritten reports whether the current command has attempted a write.
func (t *txn) hasCommandWritten() bool { return len(t.marks[commandStart].undo) > 0 }

func (t *txn) Caches() ring.CacheBuckets { return t.caches }

func (t *txn) HasNewFeatures() bool { return t.node != nil && t.node.HasNewFeatures() }

func (t *txn) Fail(err error) { t.stepErr = cmp.Or(t.stepErr, err) }

func (t *txn) Step() error {
	err := cmp.Or(t.readErr, t.stepErr)
	if err != nil {
		t.rollBack(stepStart)
	}
	t.stepErr = nil
	t.mark(stepStart)
	return err
}

func (t *txn) failRead(err error) { t.readErr = cmp.Or(t.readErr, err) }

func (t *txn) ConfirmReads() error { return t.source.ConfirmReads() }

func (t *txn) IsAtomic() bool { return t.isAtomic }

// Bytes counts only the values that were read, and not the buffered writes.
func (t *txn) Bytes() int { return t.bytes }

// find returns the entry of a key, or nil.
func (t *txn) find(key []byte) *entry {
	if t.declared != nil && bytes.Equal(key, t.declared.key) {
		return t.declared
	}
	return t.keys[string(key)]
}

// entryOf returns the entry of a key, which it creates if necessary. It does not read the key.
func (t *txn) entryOf(key []byte) *entry {
	k := t.find(key)
	if k == nil {
		if t.keys == nil {
			t.keys = map[string]*entry{}
		}
		k = &entry{key: bytes.Clone(key), part: ring.PartitionOf(key)}
		t.keys[string(key)] = k
	}
	return k
}

// at returns the entry of a key that the command accesses. The source may refuse the access.
func (t *txn) at(key []byte) *entry {
	t.last = t.entryOf(key)
	t.source.admit(t.last)
	return t.last
}

// load reads a key, and makes the transaction conditional on it.
func (t *txn) load(k *entry, withDetail bool) {
	t.source.load(k, withDetail)
	if k.isRead && !k.isChecked && t.readErr == nil {
		k.isChecked = true
		t.checked = append(t.checked, k)
		t.guardsAt = max(t.guardsAt, k.readAt)
	}
}

// remember stores the state of a key from the result of a transaction.
func (t *txn) remember(k *entry, s *client.KeyState) {
	t.bytes += len(s.Value) - len(k.was.Value)
	k.was = localtxn.Held{Value: s.Value, Version: s.Version}
	if !s.Expires.IsZero() {
		k.was.Expires = s.Expires.UnixMilli()
	}
	k.isRead = true
	k.isLinearizable = true
	k.hasRevision = true
	k.revision = s.Revision
}

// forget makes the next access read the key again.
func (t *txn) forget(k *entry) {
	t.bytes -= len(k.was.Value)
	k.isRead = false
	k.hasRevision = false
	k.was = localtxn.Held{}
}

func (t *txn) Get(key []byte) localtxn.Held {
	k := t.at(key)
	if k.isWritten {
		return t.written(k)
	}
	t.load(k, false)
	return k.was
}

func (t *txn) Has(key []byte) localtxn.Held {
	h := t.Get(key)
	h.Value = nil
	return h
}

func (t *txn) Peek(keys ...[]byte) []localtxn.Held {
	all := make([]*entry, len(keys))
	for i, key := range keys {
		all[i] = t.entryOf(key)
	}
	t.source.peek(slices.DeleteFunc(slices.Clone(all), func(k *entry) bool {
		// A guard reveals only the changes after it was read. A key that was read before the latest
		// guard may have changed in between, and is therefore read again.
		isGuarded := k.isRead && k.readAt >= t.guardsAt
		return k.isWritten || k.isChecked || isGuarded
	}))
	states := make([]localtxn.Held, len(keys))
	for i, k := range all {
		states[i] = k.was
		if k.isWritten {
			states[i] = t.written(k)
		}
	}
	return states
}

func (t *txn) Keys(prefix []byte, visit func(key []byte) bool) {
	// Every write to a Redis database that is on one partition also changes its guard key; see
	// frontend.GuardOf. A condition on that key therefore detects keys that are created after this
	// listing. The guard is read before the keys, and even if the transaction has written it.
	t.load(t.at(frontend.GuardOf(prefix)), true)
	for _, k := range t.writes {
		if bytes.HasPrefix(k.key, prefix) && t.written(k).Version > 0 && !visit(k.key) {
			return
		}
	}
	t.source.scan(prefix, func(key []byte) bool {
		k := t.find(key)
		return (k != nil && k.isWritten) || visit(key)
	})
}

// Revision returns the version of a key that exists, and the revision of an absent one.
func (t *txn) Revision(key []byte) uint64 {
	k := t.at(key)
	if k.isWritten { // by an earlier command of the batch
		return uncommitted
	}
	t.load(k, true)
	if k.was.Version > 0 {
		return k.was.Version
	}
	return k.revision
}

// Now asks the store for its clock. This node's estimate is the fallback for a command without
// keys, and for a read that has not reported the clock.
func (t *txn) Now() int64 {
	if t.now == 0 {
		t.source.readClock()
	}
	if t.now == 0 {
		t.now = t.store.Now().UnixMilli()
	}
	return t.now
}

func (t *txn) TTL(key []byte) (ttl int64, exists bool) {
	if k := t.at(key); !k.isWritten {
		t.load(k, true) // one read for the value and the clock
	}
	h := t.Get(key)
	if h.Expires == 0 {
		return 0, h.Version > 0
	}
	return max(h.Expires-t.Now(), 1), true
}

// written returns a buffered write as a later read of the transaction sees it: as absent if it has
// expired. A write that keeps the stored expiry time is exempt, because the store has returned that
// value as not expired.
func (t *txn) written(k *entry) localtxn.Held {
	switch {
	case k.ttl > 0:
		k.next.Expires = min(t.Now()+k.ttl, wire.MaxExpires)
	case k.next.Expires > 0 && !k.keepsExpiry() && k.next.Expires <= t.Now():
		return localtxn.Held{}
	}
	return k.next
}

func (t *txn) Put(key, value []byte, expires int64) {
	k := t.at(key)
	next := localtxn.Held{Value: value, Expires: expires, Version: uncommitted}
	switch {
	case k.ttl > 0 && expires > 0 && expires == k.next.Expires:
		// The command passes back the expiry time that it has read from a buffered PutFor, so the
		// write keeps that TTL.
		t.write(k, next, k.ttl)
	case k.next.Version > 0 && k.was.Version == 0 && expires > 0 && expires <= t.Now():
		// This transaction has written a key that was absent or has not been read, so it may have
		// created it. The new expiry time is in the past.
		t.Delete(key) // which records for WATCH that the key has existed
	default:
		t.write(k, next, 0)
	}
}

func (t *txn) PutFor(key, value []byte, ttl int64) {
	t.write(t.at(key), localtxn.Held{Value: value, Version: uncommitted},
		min(ttl, wire.MaxExpires))
}

func (t *txn) Delete(key []byte) {
	k := t.at(key)
	if k.next.Version > 0 && k.was.Version == 0 {
		// A key that is created and deleted in one transaction must count as changed for a WATCH of
		// Redis, although it is absent before and after. A delete of a single absent key records a
		// change only if it is conditional on the key's revision, so load the revision (true).
		t.load(k, true)
	}
	t.write(k, localtxn.Held{}, 0)
}

// write buffers a write. The first write of a key after a savepoint records how to undo it.
func (t *txn) write(k *entry, next localtxn.Held, ttl int64) {
	for level := range t.marks {
		if m := &t.marks[level]; k.savedAt[level] != m.id {
			k.savedAt[level] = m.id
			m.undo = append(m.undo, undo{k, k.pending})
		}
	}
	if !k.isWritten {
		k.writeIndex = len(t.writes)
		t.writes = append(t.writes, k)
	}
	k.pending = pending{isWritten: true, next: next, ttl: ttl}
}

// ReportVersion makes the commit store the version of the buffered write of key in dst, unless a
// later write replaces it.
func (t *txn) ReportVersion(key []byte, dst *uint64) {
	if k := t.find(key); k != nil && k.next.Version > 0 {
		k.reports = append(k.reports, dst)
	}
}

// report delivers the version of a committed write to the callers of ReportVersion.
func (p *pending) report(version uint64) {
	for _, dst := range p.reports {
		*dst = version
	}
}

// condition returns the condition that the key is still as it was read.
func (k *entry) condition() client.Condition {
	if k.hasRevision && k.was.Version == 0 {
		return client.IfRevision(k.revision)
	}
	return client.IfVersion(k.was.Version)
}

// keepsExpiry reports whether the buffered write has the expiry that the store returned.
func (k *entry) keepsExpiry() bool {
	return k.isRead && k.ttl == 0 && k.next.Expires > 0 && k.next.Expires == k.was.Expires
}

// options returns the expiry of a buffered write as the store takes it.
func (p *pending) options() (o client.WriteOptions) {
	switch {
	case p.ttl > math.MaxInt64/int64(time.Millisecond):
		// A Duration cannot hold it. Clock skew does not matter over three centuries.
		o.Expires = time.UnixMilli(min(time.Now().UnixMilli()+p.ttl, wire.MaxExpires))
	case p.ttl > 0:
		o.TTL = time.Duration(p.ttl) * time.Millisecond
	case p.next.Expires > 0:
		o.Expires = time.UnixMilli(p.next.Expires)
	}
	return o
}

func checksOf(keys []*entry) []client.Check {
	checks := make([]client.Check, len(keys))
	for i, k := range keys {
		checks[i] = client.Check{Key: k.key, If: k.condition()}
	}
	return checks
}

func keysOf(entries []*entry) [][]byte {
	keys := make([][]byte, len(entries))
	for i, k := range entries {
		keys[i] = k.key
	}
	return keys
}
