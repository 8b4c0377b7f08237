package standalone

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"time"

	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/cas"
	"kvd/replication/fields"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/stats"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Txn is a transaction on a standalone node. It operates on versioned keys, which are those of
// linearizable buckets, and it reads its own writes. The slices that it returns are valid until the
// transaction ends, and the slices passed to it must remain valid as long.
//
// A transaction consists of steps that fail independently of each other, such as the commands of a
// Redis client that are executed together. See [Txn.Step].
//
// A read-write transaction runs under the lock that all writes of versioned keys need, so it avoids
// reading from disk. A key that is not in memory appears to be absent and is noted in uncached. The
// attempt is then discarded, the keys are read into the cache without the lock, and the transaction
// runs again; see [Store.Update]. Such a transaction is called ordered, like the mode of
// Store.apply (commit.go) that takes the lock, versions.mu.
//
// A read-only transaction, or view, takes no lock. If it reads the pages of a large collection with
// Peek (peek.go) and the collection changes meanwhile, it is torn, and runs again on a snapshot.
type Txn struct {
	s            *Store
	now          int64            // the time by which values expire, in Unix milliseconds
	mayBlock     bool             // reads may block on disk I/O
	noWait       bool             // a step that would block fails with ErrWouldBlock
	ordered      bool             // the transaction is read-write, and holds versions.mu
	uncached     [][]byte         // keys that this attempt could not read without disk I/O
	unreachable  map[string]error // keys in an unreachable object store
	writes       []txnWrite
	last         map[string]int // index into writes by key, once there are many
	step         int            // index of the current step's first write
	err          error          // of the current step
	buf          []byte         // backs the values that were read
	size         int            // bytes written, including per-write overhead
	dropped      int            // bytes of the values that later writes have replaced
	lastRead     lastRead
	readUnsynced bool // a read returned data that is not yet durable
	isDiskFull   bool // the disk was full when the transaction began
	hasRead      bool // the current step has read a key

	isTorn   bool          // a write has come between two reads that must be consistent; see Peek
	snapshot *lsm.Snapshot // what a repeated View reads; otherwise nil

	readMemory ReadMemory // see SetReadMemory

	keys stats.KeySet // for the hot key statistics
}

// lastRead caches the expiry time of the most recently read key. Most writes that need the expiry
// time of the value that they replace are writes to that key.
type lastRead struct {
	key     []byte
	expires int64
	version uint64 // for Peek
}

// MaxTxnBytes limits the bytes that a Txn reads, and separately those that it writes. A step that
// exceeds the limit fails with a *kv.BatchSizeError.
const MaxTxnBytes = kv.MaxBatchBytes - kv.MaxValueBytes

// Bytes returns how much of MaxTxnBytes the transaction has used.
func (t *Txn) Bytes() int { return max(len(t.buf), t.size) }

// Held is the state of a key in a Txn.
type Held struct {
	Value   []byte
	Expires int64  // Unix milliseconds; 0 means never
	Version uint64 // increases with every change of the key; 0 if there is no value
}

// storedState is the state of a key with the expiry time that is stored, even if it is hidden. An
// expiry time that comes from the default TTL of a cache bucket is hidden from clients, so Get
// reports it as 0.
type storedState struct {
	Held
	hidesExpiry bool
}

type txnWrite struct {
	key []byte
	storedState
	oldExpires int64     // expiry time of the replaced value, for the index
	reports    []*uint64 // see ReportVersion

	// Of several puts of one key, only the last needs to be committed; see txnreplace.go.
	replaces   int  // 1 + the index of the earlier step's put that this one makes obsolete, or 0
	isReplaced bool // a later put has made this one obsolete
}

var txnPool = sync.Pool{New: func() any { return new(Txn) }}

// begin resets t for an attempt, and keeps its buffers.
func (t *Txn) begin(s *Store, now time.Time, mayBlock bool) {
	clear(t.writes) // of an earlier attempt
	*t = Txn{s: s, now: now.UnixMilli(), mayBlock: mayBlock, writes: t.writes[:0],
		buf: t.buf[:0], keys: t.keys}
	t.keys.Reset()
}

// release adds the keys of t to the hot key statistics, and returns t to the pool, unless its
// buffers are large. t need not have begun.
func (s *Store) release(t *Txn) {
	s.watch.NoteSet(&t.keys)
	const maxPooledWrites = 1024
	if cap(t.buf) > replica.MaxInlineBytes || cap(t.writes) > maxPooledWrites {
		return
	}
	t.readMemory = nil
	clear(t.writes) // the rest of the array is zero already
	t.writes = t.writes[:0]
	txnPool.Put(t)
}

func (w *txnWrite) size() int {
	const overhead = 128
	return len(w.key) + len(w.Value) + overhead
}

// Now returns the wall clock time by which the transaction judges expiry, in Unix milliseconds.
func (t *Txn) Now() int64 { return t.now }

// Fail makes the current step fail with err, unless it has already failed or err is nil.
func (t *Txn) Fail(err error) { t.err = cmp.Or(t.err, err) }

// Step ends the current step and begins the next. If the current step has failed, Step discards its
// writes and returns its error.
func (t *Txn) Step() error {
	err := t.err
	t.err = nil
	if err != nil {
		for i := t.step; i < len(t.writes); i++ {
			t.size -= t.writes[i].size()
		}
		if len(t.writes) > t.step {
			clear(t.writes[t.step:])
			t.writes = t.writes[:t.step]
			t.last = nil
		}
	}

	t.dropReplaced()
	t.step = len(t.writes)
	t.hasRead = false
	return err
}

// Get returns the state of a key. If the key cannot be read, the step fails.
func (t *Txn) Get(key []byte) Held {
	s := t.read(key)
	if _, isCached := t.s.Caches().Of(key); isCached && s.hidesExpiry {
		s.Expires = 0
	}
	return s.Held
}

// read returns the state of a key, from the transaction's own writes or else from the database.
func (t *Txn) read(key []byte) storedState {
	t.hasRead = true
	if w := t.written(key); w != nil {
		return w.storedState
	}
	if t.err == ErrWouldBlock {
		return storedState{} // the caller will repeat the step
	}

	at := len(t.buf)
	if at > MaxTxnBytes {
		t.err = cmp.Or(t.err, error(&kv.BatchSizeError{Bytes: at}))
		return storedState{}
	}

	// The storage key is built in t.buf, and the object is appended behind it.
	withKey := append(append(t.buf, objectPrefix), key...)
	storageKey := withKey[at:]
	tierErr := t.unreachable[string(key)]
	err := error(nil)
	t.buf = withKey

	// The branches below are the four ways to read:
	//
	//   - A view that is repeated after a torn read uses its snapshot.
	//   - A view that may block reads from disk with getOnce (readmemory.go), which reserves memory
	//     for a large value during the read.
	//   - A read-write transaction that may block reads from disk without a reservation, because it
	//     cannot wait for memory under the lock. It skips this for a key whose object store was
	//     unreachable before the attempt (tierErr).
	//   - All others read only what is in memory. done is false if that was not enough.
	if t.snapshot != nil {
		var object []byte
		object, err = t.snapshot.Get(storageKey)
		t.buf = append(withKey, object...)
	} else if t.mayBlock && !t.ordered {
		t.buf, err = t.getOnce(context.Background(), withKey, storageKey)
	} else if t.mayBlock && tierErr == nil {
		t.buf, err = t.s.db.GetTo(withKey, storageKey)
	} else {
		var done bool
		limit := kv.MaxBatchBytes
		if t.noWait || !t.ordered {
			limit = maxNoWaitValueBytes
		}

		t.buf, done, err = t.s.db.TryGetAtMost(withKey, storageKey, limit)
		switch {
		case t.noWait && !done:
			t.err = ErrWouldBlock
			t.buf = t.buf[:at]
			return storedState{}
		case !done && tierErr == nil:
			t.uncached = append(t.uncached, key) // the attempt is repeated once the key is cached
			return storedState{}
		case !done:
			t.err = cmp.Or(t.err, tierErr)
			return storedState{}
		}
	}

	object := t.buf[len(withKey):]
	if !t.s.versions.isDurableObject(object) {
		t.readUnsynced = true
	}
	if errors.Is(err, lsm.ErrNotFound) {
		return storedState{}
	}

	var h storedState
	if err == nil {
		h, err = heldOf(object, key, t.now)
	}
	if err != nil && t.err == nil {
		t.err = err
	}

	t.lastRead = lastRead{key, h.Expires, h.Version}
	t.keys.Add(key, len(h.Value))
	t.s.recency.Touch(key)
	return h
}

// Has is like Get, but omits the value, which then does not count toward MaxTxnBytes.
func (t *Txn) Has(key []byte) Held {
	at := len(t.buf)
	h := t.Get(key)
	t.buf = t.buf[:at]
	h.Value = nil
	return h
}

// TTL returns the milliseconds until the value of a key expires, 0 if it never does.
func (t *Txn) TTL(key []byte) (ttl int64, exists bool) {
	h := t.Has(key)
	return max(h.Expires-t.now, 0), h.Version > 0
}

// Revision returns a number that changes with every write of a key: see wire.Detail. It is
// available only in a read-write transaction, before the transaction has written the key.
func (t *Txn) Revision(key []byte) uint64 {
	if !t.ordered {
		t.Fail(errors.New("revisions are not available in a read-only transaction"))
		return 0
	}
	// If the step has failed or the attempt will be repeated, the key may only appear to be absent.
	if h := t.Has(key); h.Version > 0 || t.err != nil || len(t.uncached) > 0 {
		return h.Version
	}
	// An absent key has no version. Its revision comes from a number that the store assigns to it
	// until its next write; see absence.go.
	return new(cas.Record).Revision(t.s.versions.absences.of(key))
}

// heldOf decodes the object of a versioned key, and judges its expiry by now.
func heldOf(object, key []byte, now int64) (storedState, error) {
	if len(object) == 0 || object[0] != versionedFormat {
		o, err := decodeValues(object, key)
		rec := recordAt(&o, now)
		return storedState{Held: Held{rec.Value, int64(rec.Expires), uint64(rec.Version)}}, err
	}

	d := fields.Decoder{Rest: object[1:]}
	at := d.Uvarint()
	expires, isHidden := d.Expiry()
	h := storedState{Held{d.Rest, int64(expires), at}, isHidden}
	switch {
	case d.Reason != "":
		return storedState{}, fmt.Errorf("%w: key %q", &version.ObjectError{Reason: d.Reason}, key)
	case h.Expires > 0 && h.Expires <= now:
		return storedState{}, nil
	}
	return h, nil
}

// Put sets the value of a key. expires is the expiry time in Unix milliseconds, or 0 for none. A
// time in the past deletes the key.
func (t *Txn) Put(key, value []byte, expires int64) {
	if expires > 0 && expires <= t.now {
		t.Delete(key)
		return
	}
	expires, isHidden := t.admitToCache(key, expires)
	if t.isDiskFull {
		t.checkFreeSpace(key, value)
	}
	t.keys.Add(key, len(value))

	// The version is assigned at commit. Until then, any value but 0 marks the key as present.
	w := txnWrite{key: key, storedState: storedState{Held{value, expires, ^uint64(0)}, isHidden}}
	if expires > 0 {
		w.oldExpires = t.expiryOf(key)
	}
	t.write(w)
}

// PutFor writes a value that expires after ttl milliseconds.
func (t *Txn) PutFor(key, value []byte, ttl int64) {
	t.Put(key, value, min(t.now+min(ttl, wire.MaxExpires), wire.MaxExpires))
}

// Delete deletes a key.
func (t *Txn) Delete(key []byte) { t.write(txnWrite{key: key, oldExpires: t.expiryOf(key)}) }

// ReportVersion makes the commit store in *dst the version of the value that the transaction has
// last put for key. It does nothing if there is no such value.
func (t *Txn) ReportVersion(key []byte, dst *uint64) {
	if w := t.written(key); w != nil && w.Version > 0 {
		w.reports = append(w.reports, dst)
	}
}

func (w *txnWrite) report(at cas.At) {
	for _, dst := range w.reports {
		*dst = uint64(at)
	}
}

func (t *Txn) write(w txnWrite) {
	switch {
	case t.err != nil:
		return
	case len(w.key) > kv.MaxKeyBytes:
		t.err = &kv.KeySizeError{Bytes: len(w.key)}
		return
	case len(w.Value) > kv.MaxValueBytes:
		t.err = &kv.ValueSizeError{Bytes: len(w.Value)}
		return
	}

	t.size += w.size()
	if t.size > MaxTxnBytes {
		t.size -= w.size()
		t.err = &kv.BatchSizeError{Bytes: t.size + w.size()}
		return
	}
	if t.replace(&w) { // w has overwritten an earlier put of the key; see txnreplace.go
		return
	}

	t.writes = append(t.writes, w)
	if t.last != nil {
		t.last[string(w.key)] = len(t.writes) - 1
	}
}

// expiryOf returns the stored expiry time of a key's value. It ignores read errors other than
// ErrWouldBlock, so that a corrupt value can be overwritten.
func (t *Txn) expiryOf(key []byte) int64 {
	if w := t.written(key); w == nil && string(t.lastRead.key) == string(key) {
		return t.lastRead.expires
	}
	err := t.err
	at := len(t.buf)
	end := t.read(key).Expires
	t.buf = t.buf[:at]
	if t.err != ErrWouldBlock {
		t.err = err
	}
	return end
}

// written returns the last write of a key, nil if there is none.
func (t *Txn) written(key []byte) *txnWrite {
	if i := t.indexOf(key); i >= 0 {
		return &t.writes[i]
	}
	return nil
}

// indexOf returns the index of the last write of a key, or -1.
func (t *Txn) indexOf(key []byte) int {
	const few = 16
	if len(t.writes) <= few {
		for i := len(t.writes) - 1; i >= 0; i-- {
			if string(t.writes[i].key) == string(key) {
				return i
			}
		}
		return -1
	}

	if t.last == nil {
		t.last = make(map[string]int)
		for i := range t.writes {
			t.last[string(t.writes[i].key)] = i
		}
	}

	if i, ok := t.last[string(key)]; ok {
		return i
	}
	return -1
}

// ErrWouldBlock is the error of a step that would delay other requests, because it needs disk I/O
// or a value larger than 64 KiB.
var ErrWouldBlock = errors.New("the operation would block")

// maxNoWaitValueBytes is the size of the largest value that a non-blocking step reads.
const maxNoWaitValueBytes = 64 << 10

// TryView is the non-blocking form of View. A step that would block fails with ErrWouldBlock.
// TryView returns false if do read a write that is not yet durable; the caller must discard the
// results.
func (s *Store) TryView(now time.Time, do func(t *Txn)) bool {
	t := txnPool.Get().(*Txn)
	defer s.release(t)
	t.begin(s, now, false) // false: read only what is in memory
	t.noWait = true
	do(t)
	return !t.readUnsynced
}

// View runs do as a read-only transaction that judges expiry by now. It returns when all the data
// that do has read is durable. If do calls Peek, it may be called twice.
func (s *Store) View(now time.Time, do func(t *Txn)) error {
	t := txnPool.Get().(*Txn)
	defer s.release(t)
	return s.view(t, now, do)
}

func (s *Store) view(t *Txn, now time.Time, do func(t *Txn)) error {
	t.begin(s, now, true) // true: reads may block on disk I/O
	do(t)
	if t.isTorn {
		t.begin(s, now, true)
		t.snapshot = s.db.NewSnapshot()
		defer t.snapshot.Close()
		do(t)
	}
	if t.readUnsynced {
		return s.syncVersioned()
	}
	return nil
}

// ViewBatch is like View, but overlaps the disk reads of do. If the first call of do needs keys
// that are not in memory, they appear to be absent, and do is called again once they are cached.
func (s *Store) ViewBatch(now time.Time, do func(t *Txn)) error {
	t := txnPool.Get().(*Txn)
	defer s.release(t)
	t.begin(s, now, false) // false: read only what is in memory
	do(t)
	switch {
	case len(t.uncached) > 0 || t.isTorn:
		t.prefetch()
		return s.view(t, now, do)
	case t.readUnsynced:
		return s.syncVersioned()
	}
	return nil
}

// prefetch reads the small, local values of t.uncached into the cache.
func (t *Txn) prefetch() {
	if len(t.uncached) < 2 {
		return // there is nothing to overlap
	}
	names := make([][]byte, len(t.uncached))
	for i, key := range t.uncached {
		names[i] = t.s.lower(key) // its storage key, encoded like the lower bound of a range
	}
	t.s.db.Prefetch(names, maxNoWaitValueBytes)
}

// errUncached aborts an attempt of a transaction that would have read from disk under the lock.
var errUncached = errors.New("the keys must first be read from disk")

// Update runs do as an isolated, atomic transaction, and returns when its writes and the data that
// it has read are durable. It may call do several times; only the last call takes effect. If do
// returns an error, nothing is written. With noWait, a step that would block fails with
// ErrWouldBlock.
func (s *Store) Update(ctx context.Context, do func(t *Txn) error, noWait bool) error {
	t := txnPool.Get().(*Txn)
	defer s.release(t)

	var unreachable map[string]error
	for try := 0; ; try++ {
		err := s.apply(ctx, ordered, func(to *writeBatch) error {
			// With noWait, the commit does not wait for eviction. Its puts fail with ErrWouldBlock
			// instead.
			to.mayDelay = to.mayDelay && !noWait
			t.begin(s, time.Now(), try > maxPrefetchTries)
			t.unreachable = unreachable
			t.noWait = noWait
			t.ordered = true
			t.isDiskFull = s.db.Disk().IsFull
			err := do(t)
			if len(t.uncached) > 0 {
				return errUncached
			}
			if err != nil {
				return err
			}

			// On a full disk, a put may use the reserve if its batch is marked as conditional and
			// it adds no data. checkFreeSpace (diskfull.go) has admitted only puts that qualify.
			to.isConditional = t.isDiskFull
			t.fill(to)
			return nil
		})

		switch {
		case err == errUncached:
			t.prefetch()
			// prefetch skips large values and those in an object store, so read each key as well. A
			// key whose store is unreachable fails its step in the next attempt.
			for _, key := range t.uncached {
				_, err := t.getOnce(ctx, nil, s.lower(key)) // by its storage key
				if errors.Is(err, budget.ErrExhausted) {
					return err
				}
				if errors.Is(err, lsm.ErrTierAway) {
					if unreachable == nil {
						unreachable = make(map[string]error)
					}
					unreachable[string(key)] = err
				}
			}
		case err != nil:
			return err
		case len(t.writes) > 0:
			return s.syncAll()
		case t.readUnsynced:
			return s.syncVersioned()
		default:
			return nil
		}
	}
}

// maxPrefetchTries limits the retries of a transaction after cache misses. Later attempts read from
// disk under the lock. The limit is needed because there may be no cache, and because one read may
// determine the next.
const maxPrefetchTries = 2

// fill adds all writes of the transaction to the batch, in order.
func (t *Txn) fill(to *writeBatch) {
	for i := range t.writes {
		w := &t.writes[i]
		if w.isReplaced {
			continue
		}
		// A Version of 0 marks a delete, and any other a put. to.last is the version just assigned.
		if w.Version > 0 && w.Expires == 0 && w.oldExpires == 0 &&
			to.putWithoutExpiry(w.key, w.Value) {
			w.report(to.last)
			continue
		}

		// Of the old value, only the expiry time is needed, to update the expiry index.
		var old, next version.Object
		if w.oldExpires > 0 {
			old.Siblings = []version.Sibling{{Expires: uint64(w.oldExpires)}}
		}
		if w.Version > 0 {
			next.Siblings = []version.Sibling{{Value: w.Value, Expires: uint64(w.Expires),
				HidesExpiry: w.hidesExpiry}}
		}
		to.write(w.key, &old, &next)
		w.report(to.last)
	}
}

// putWithoutExpiry is a fast path of writeBatch.write for the common case in which neither the new
// nor the old value expires. It builds no version.Object. It returns false, and does nothing, for a
// key that is outside the bucket "atomic". It also does so for a key that has already been copied
// by a conversion of this node to a cluster member (convert.go), because the copy must be updated.
func (b *writeBatch) putWithoutExpiry(key, value []byte) bool {
	if !bytes.HasPrefix(key, versionedPrefix) || b.conv.needsCopy(key) {
		return false
	}
	b.check(key, value)
	b.absences.end(key) // the key loses the revision that it had while absent
	// The head of the object is its format, its version, and the expiry time 0; see versions.go.
	var buf [1 + 2*binary.MaxVarintLen64]byte
	head := binary.AppendUvarint(append(buf[:0], versionedFormat), uint64(b.next()))
	kv.PutUnder(b.b, objectKeyPrefix, key, binary.AppendUvarint(head, 0), value)
	return true
}
