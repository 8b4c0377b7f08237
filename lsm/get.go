package lsm

import (
	"math"
	"sync"

	"kvd/sstable"
)

// Get returns a copy of the value of key, or [ErrNotFound]. It returns a [*CorruptError] if a
// corrupt file prevents it from determining the value.
func (db *DB) Get(key []byte) ([]byte, error) { return db.GetTo(nil, key) }

// GetTo appends the value of key to dst and returns the result. On error it returns dst unchanged.
// It does not allocate if dst has enough capacity and the data block is cached.
func (db *DB) GetTo(dst, key []byte) ([]byte, error) {
	return db.get(dst, key, readLocalFirst, sstable.NoLimit)
}

// nonNil returns the result of a lookup that has found value. Programs take nil for a missing key,
// so an empty value is never nil.
func nonNil(value []byte) []byte {
	if value == nil {
		return []byte{}
	}
	return value
}

// LimitError reports a lookup that has stopped before it allocated a buffer of Bytes.
type LimitError = sstable.LimitError

// GetAtMost is like [DB.GetTo], but fails with an unwrapped [*LimitError] instead of reading a
// value of more than limit bytes. The caller can reserve memory, and repeat the call with the size
// in the error. The limit does not apply to values in an object store.
func (h Hooks) GetAtMost(dst, key []byte, limit int) ([]byte, error) {
	return h.db.get(dst, key, readLocalFirst, limit)
}

// Has reports whether key exists. It returns the same errors as [DB.Get], except [ErrNotFound].
func (db *DB) Has(key []byte) (bool, error) {
	buffer := discardedValues.Get().(*[]byte)
	defer discardedValues.Put(buffer)
	value, err := db.get((*buffer)[:0], key, readLocalFirst, existenceOnly)
	if cap(value) <= batchKeepBytes {
		*buffer = value
	}
	return exists(value, err)
}

// existenceOnly is the limit of a lookup that discards its value. Such a lookup does not read a
// large value that is stored apart from its key; see value_files.go.
const existenceOnly = math.MinInt

// discardedValues holds the buffers into which Has reads values.
var discardedValues = sync.Pool{New: func() any { return new([]byte) }}

// Has reports whether key exists in the snapshot.
func (s *Snapshot) Has(key []byte) (bool, error) { return exists(s.getTo(nil, key, existenceOnly)) }

// exists converts the results of a lookup to those of Has.
func exists(_ []byte, err error) (bool, error) {
	if err == ErrNotFound {
		return false, nil
	}
	return err == nil, err
}

// TryGetAtMost is the non-blocking form of [DB.GetTo]. If the lookup would have to read a file, or
// the value has more than limit bytes, it returns dst unchanged with done set to false. The caller
// can then fall back to GetTo.
func (h Hooks) TryGetAtMost(dst, key []byte, limit int) (value []byte, done bool, err error) {
	value, err = h.db.get(dst, key, readCached, limit)
	if _, isLarge := err.(*LimitError); isLarge || err == sstable.ErrNotCached {
		return dst, false, nil
	}
	return value, true, err
}

// GetHere is like [DB.GetTo], but reads only memory and the local disk. If the lookup would need a
// request to the object store, GetHere returns dst unchanged with done set to false.
func (h Hooks) GetHere(dst, key []byte) (value []byte, done bool, err error) {
	value, err = h.db.get(dst, key, readLocal, sstable.NoLimit)
	if err == errRemote {
		return dst, false, nil
	}
	return value, true, err
}

// get is the hot path of lookups. It must load the read state before the sequence number. In the
// opposite order, a flush and a compaction between the two loads could drop the version that is
// visible at the older sequence number, and the key would appear to be missing.
//
// The read state is the set of memtables and SSTables to search; see readState. The parameter wait
// selects the storage that the lookup may read; see readTier in version.go. limit is the largest
// value size, or existenceOnly.
func (db *DB) get(dst, key []byte, wait readTier, limit int) ([]byte, error) {
	// Read the clock before the state. Otherwise a write could extend the expiry time of the key
	// after the state is loaded, and the old expiry time could pass before the clock is read. The
	// key would then appear to have expired, although it never has.
	when := readTime{now: db.expiry.now()}

	cell := db.readers.Enter() // an RCU section, in which the state is not freed
	s := db.state.Load()
	if s == nil {
		cell.Exit()
		return dst, ErrClosed
	}
	value, err := s.get(dst, key, db.published.Seq(), when, wait, limit)
	cell.Exit()

	// An RCU section must not wait for an object store, so a lookup that needs one is repeated
	// outside it; see remote_table.go. It has no snapshot, and does not record when its result
	// expires, so those two arguments are nil.
	if err == errRemote && wait == readLocalFirst {
		return db.getRemote(dst, key, nil, readRemote, nil, limit)
	}
	return value, err
}
