package standalone

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/fields"
	"kvd/replication/internal/cas"
	"kvd/replication/localtxn"
	"kvd/replication/stats"
	"kvd/replication/version"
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
	retired      int            // bytes of the earlier buffers; see Get
	size         int            // bytes written, including per-write overhead
	dropped      int            // bytes of the values that later writes have replaced
	lastRead     lastRead
	readUnsynced bool // a read returned data that is not yet durable
	isDiskFull   bool // the disk was full when the transaction began
	hasRead      bool // the current step has read a key

	began      time.Time // see checkTime in txntime.go
	operations int       // reads and steps so far
	isLate     bool

	large map[string]storedState // the large values that Has has read, without their contents

	isTorn   bool          // a write has come between two reads that must be consistent; see Peek
	snapshot *lsm.Snapshot // what a repeated View reads; otherwise nil

	readMemory localtxn.ReadMemory // see SetReadMemory

	keys stats.KeySet // for the hot key statistics
}

// lastRead caches the expiry time of the most recently read key. Most writes that need the expiry
// time of the value that they replace are writes to that key.
type lastRead struct {
	key     []byte
	expires int64
	version uint64 // for Peek
}

// maxTxnBytes limits the bytes that a Txn reads, and separately those that it writes. A step that
// exceeds the limit fails with a *kv.BatchSizeError.
const maxTxnBytes = kv.MaxBatchBytes - kv.MaxValueBytes

// Bytes returns how much of MaxTxnBytes the transaction has used.
func (t *Txn) Bytes() int { return max(t.retired+len(t.buf), t.size) }

// storedState is the state of a key with the expiry time that is stored, even if it is hidden. An
// expiry time that comes from the default TTL of a cache bucket is hidden from clients, so Get
// reports it as 0.
type storedState struct {
	localtxn.Held
	hidesExpiry bool
}

// Now returns the wall clock time by which the transaction judges expiry, in Unix milliseconds.
func (t *Txn) Now() int64 { return t.now }

// Fail makes the current step fail with err, unless it has already failed or err is nil.
func (t *Txn) Fail(err error) { t.err = cmp.Or(t.err, err) }

// Step ends the current step and begins the next. If the current step has failed, Step discards its
// writes and returns its error.
func (t *Txn) Step() error {
	t.checkTime()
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
func (t *Txn) Get(key []byte) localtxn.Held {
	if len(t.buf) > maxGrownBytes {
		t.retired += len(t.buf)
		t.buf = make([]byte, 0, maxGrownBytes+maxNoWaitValueBytes)
	}
	return t.visible(key, t.read(key))
}

// visible returns the state of a key as clients see it.
func (t *Txn) visible(key []byte, s storedState) localtxn.Held {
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
	if t.err == localtxn.ErrWouldBlock {
		return storedState{} // the caller will repeat the step
	}
	if !t.checkTime() {
		return storedState{}
	}

	at := len(t.buf)
	if size := t.retired + at; size > maxTxnBytes {
		t.err = cmp.Or(t.err, error(&kv.BatchSizeError{Bytes: size}))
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

		t.buf, done, err = t.s.db.Hooks().TryGetAtMost(withKey, storageKey, limit)
		switch {
		case t.noWait && !done:
			t.err = localtxn.ErrWouldBlock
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
func (t *Txn) Has(key []byte) localtxn.Held { return t.visible(key, t.readWithoutValue(key)) }

// readWithoutValue is read for a caller that does not need the value. The engine still copies it,
// and no limit counts those copies, so a large value is read only once. That needs the lock,
// without which the key can change between two reads.
func (t *Txn) readWithoutValue(key []byte) storedState {
	if s, isKnown := t.large[string(key)]; isKnown && t.written(key) == nil {
		t.hasRead = true
		t.lastRead = lastRead{key, s.Expires, s.Version}
		return s
	}

	at := len(t.buf)
	s := t.read(key)
	isLarge := len(t.buf)-at > len(key)+maxNoWaitValueBytes
	t.buf = t.buf[:at]
	s.Value = nil

	if isLarge && t.ordered && t.err == nil {
		if t.large == nil {
			t.large = map[string]storedState{}
		}
		t.large[string(key)] = s
	}
	return s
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
		return storedState{Held: localtxn.Held{Value: rec.Value, Expires: int64(rec.Expires),
			Version: uint64(rec.Version)}}, err
	}

	d := fields.Decoder{Rest: object[1:]}
	at := d.Uvarint()
	expires, isHidden := d.Expiry()
	h := storedState{localtxn.Held{Value: d.Rest, Expires: int64(expires), Version: at}, isHidden}
	switch {
	case d.Reason != "":
		err := &version.ObjectError{Reason: d.Reason}
		return storedState{}, fmt.Errorf("%w: key %.100q", err, key)
	case h.Expires > 0 && h.Expires <= now:
		return storedState{}, nil
	}
	return h, nil
}

// maxNoWaitValueBytes is the size of the largest value that a non-blocking step reads.
const maxNoWaitValueBytes = 64 << 10
