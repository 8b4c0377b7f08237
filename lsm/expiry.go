package lsm

import (
	"container/list"
	"sync/atomic"
	"time"

	"kvd/lsm/internal/wallclock"
	"kvd/lsm/kv"
)

// PutExpiring is like [DB.Put], but the key is deleted at the given time, unless it is written
// again before then. The zero time means never. Compactions reclaim the space of expired keys, even
// if there are no further writes.
//
// Expiry follows the wall clock. An iterator, a snapshot or a transaction reads the clock once,
// when it is created. While the database contains expiring keys, older versions of kvd that do not
// support expiry refuse to open it.
func (db *DB) PutExpiring(key, value []byte, expires time.Time, d Durability) error {
	b := db.batch()
	b.PutExpiring(key, value, expires)
	err := db.Apply(b, d)
	db.batches.Put(b)
	return err
}

// Expiry returns the time at which key expires, or the zero time if it does not. It returns the
// same errors as [DB.Get].
func (db *DB) Expiry(key []byte) (time.Time, error) {
	// The lookup sets valid.until to the expiry time of the entry that it finds; see validity.
	// getRemote serves local keys too, and existenceOnly discards the value.
	var valid validity
	_, err := db.getRemote(nil, key, nil, readRemote, &valid, existenceOnly)
	return wallclock.Time(valid.until), err
}

// Expiry is like [DB.Expiry], but reads the snapshot.
func (s *Snapshot) Expiry(key []byte) (time.Time, error) {
	var valid validity
	_, err := s.db.getRemote(nil, key, s, readRemote, &valid, existenceOnly)
	return wallclock.Time(valid.until), err
}

// Expiry is like [DB.Expiry]. It counts as a read of key.
func (t *Txn) Expiry(key []byte) (time.Time, error) {
	if _, err := t.get(nil, key, existenceOnly); err != nil {
		return time.Time{}, err
	}
	if t.sets != nil {
		if at, isWritten := t.sets.writes.Expiry(key); isWritten {
			return wallclock.Time(at), nil
		}
	}
	return t.snap.Expiry(key)
}

// Expiry returns the time at which the current pair expires. It returns the zero time if the pair
// does not expire, or if the iterator is not at a pair.
func (it *Iter) Expiry() time.Time {
	if !it.Valid() {
		return time.Time{}
	}
	return wallclock.Time(it.buffer.expires)
}

// readTime decides which entries have expired for one reader. Times are in nanoseconds since the
// Unix epoch.
//
// A reader must see every write that precedes its time, or a key that was renewed in time could
// appear to have expired. It therefore reads the clock before the sequence number. A reader of
// several keys must also read the clock after it has loaded the read state, its set of memtables
// and SSTables. Otherwise a compaction could already have removed, as expired, an entry that is
// still alive at the reader's time.
type readTime struct {
	now   int64     // 0 if the database had no expiring entries
	valid *validity // if not nil, it is narrowed by each entry that is found alive
}

// validity is the period in which the results of a series of reads hold, as far as expiry is
// concerned. A transaction must commit before its validity ends.
type validity struct {
	from  int64 // overrides an earlier readTime.now, also in open iterators; see Txn.protect
	until int64 // the earliest expiry time of the entries found alive; 0 for never
}

func (v *validity) hasEnded(now int64) bool { return v.until != 0 && v.until <= now }

// isAlive reports whether the reader sees an expiring entry. stored ends with its expiry time.
func (r readTime) isAlive(stored []byte) bool {
	if r.now == 0 { // the first expiring entry was committed just as the reader began
		r.now = wallclock.Now()
	}
	_, at := kv.SplitExpiry(stored)
	if at <= r.now || (r.valid != nil && at <= r.valid.from) {
		return false
	}
	if r.valid != nil && !r.valid.hasEnded(at) { // this entry is the first to expire so far
		r.valid.until = at
	}
	return true
}

// expirer is the clock for expiring entries. Until the database has such an entry, no reader reads
// the wall clock. A snapshot keeps the time at which it was created, so the expirer also tracks the
// horizon: the time up to which entries have expired for every reader, and may be dropped.
type expirer struct {
	db *DB
	// isEnabled is set under DB.mu before the first expiring entry becomes visible, and stays set.
	// It implies that the file CURRENT names a storage format with such entries; see enable.
	isEnabled atomic.Bool

	pins list.List // the times of the open snapshots, as ascending int64; guarded by DB.mu
}

// now returns the time for a new reader.
func (x *expirer) now() int64 {
	if !x.isEnabled.Load() {
		return 0
	}
	return wallclock.Now()
}

// noticeRecovered is called when Open finds an expiring entry.
func (x *expirer) noticeRecovered() {
	x.db.manifest.HasExpiry = true
	x.isEnabled.Store(true)
}

// enable raises the storage format to one with expiring entries, and starts the clock. It must
// succeed before an expiring entry is committed.
func (x *expirer) enable() error {
	if x.isEnabled.Load() {
		return nil
	}
	if err := x.db.raiseFormat(&x.db.manifest.HasExpiry); err != nil {
		return err
	}
	x.db.mu.Lock()
	defer x.db.mu.Unlock()
	x.isEnabled.Store(true)
	return nil
}

// pinLocked gives s the current time. Until unpinLocked, compactions keep what is alive then.
func (x *expirer) pinLocked(s *Snapshot) {
	s.time.now = x.now()
	if s.time.now == 0 {
		return
	}
	s.pin = x.pins.PushBack(s.time.now)
	for p := s.pin.Prev(); p != nil && p.Value.(int64) > s.time.now; p = s.pin.Prev() {
		x.pins.MoveBefore(s.pin, p) // the clock was set back
	}
}

func (x *expirer) unpinLocked(s *Snapshot) {
	if s.pin != nil {
		x.pins.Remove(s.pin)
	}
}

// horizonLocked returns the horizon: the time of the oldest snapshot, or else the current time.
// Other open readers do not matter, because they keep the SSTables that they began with.
func (x *expirer) horizonLocked() int64 {
	if oldest := x.pins.Front(); oldest != nil {
		return min(oldest.Value.(int64), x.now())
	}
	return x.now()
}
