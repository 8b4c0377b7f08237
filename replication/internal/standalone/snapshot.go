package standalone

import (
	"errors"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Snapshot is the user data at one moment, under the bucket rules of that moment. Values that were
// alive then stay visible. It is safe for concurrent use.
type Snapshot struct {
	s     *Store
	snap  *lsm.Snapshot
	rules *ring.Rules
	now   int64 // in Unix milliseconds
}

// snapshot returns a snapshot, which the caller must close.
func (s *Store) snapshot() *Snapshot {
	// The clock is read second, because the sweep may have purged what had expired before.
	v := s.SnapshotAt(0)
	v.now = time.Now().UnixMilli()
	return v
}

// SnapshotAt is like Snapshot, but judges expiry by now, in Unix milliseconds.
func (s *Store) SnapshotAt(now int64) *Snapshot {
	s.writes.RLock() // the rules must not change
	defer s.writes.RUnlock()
	return &Snapshot{s: s, snap: s.db.NewSnapshot(), rules: s.rulesInUse(), now: now}
}

// Iter is like Store.Iter.
func (v *Snapshot) Iter(lower, upper []byte) *PairIter {
	return &PairIter{now: v.now, s: v.s, rules: v.rules,
		it: v.snap.NewIter(lsm.IterOptions{Lower: v.s.lower(lower), Upper: v.s.upper(upper)})}
}

// Values returns the values of a key, the most recently written first, or none if it is missing.
func (v *Snapshot) Values(key []byte) ([]version.Sibling, error) {
	stored, err := v.snap.Get(v.s.lower(key))
	if errors.Is(err, lsm.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	if !v.s.isObjects { // a program that embeds the engine can have set an expiry time
		end, err := v.snap.Expiry(key)
		return []version.Sibling{{Value: stored, Expires: millisOf(end)}}, err
	}
	o, err := decodeValues(stored, key)
	return resolveUnder(v.rules, key, o).ValuesAt(v.now), err
}

// Close releases the snapshot. Its iterators remain valid.
func (v *Snapshot) Close() { _ = v.snap.Close() } // it fails only if it was closed before

// millisOf converts an expiry time to Unix milliseconds, and the zero time to 0.
func millisOf(end time.Time) uint64 {
	if end.IsZero() {
		return 0
	}
	return uint64(max(end.UnixMilli(), 1))
}
