package lsm

import (
	"sync/atomic"

	"kvd/sstable"
)

// Snapshot is a read-only, point-in-time view of the database. Compactions retain the data visible
// to a snapshot until it is closed. Its methods are safe for concurrent use.
type Snapshot struct {
	db     *DB
	seq    sstable.Seq
	closed atomic.Bool
}

// NewSnapshot returns a snapshot of the current state. The snapshot includes every write that has
// returned. It includes each concurrent write either entirely or not at all.
func (db *DB) NewSnapshot() *Snapshot {
	// Read and register the sequence number in one critical section. Compactions copy the list
	// under mu, so none can start in between and miss this snapshot.
	db.mu.Lock()
	defer db.mu.Unlock()
	s := &Snapshot{db: db, seq: db.published.seq()}
	db.snapshots.Add(s.seq)
	return s
}

// Get returns a copy of the value of key in the snapshot, or [ErrNotFound].
func (s *Snapshot) Get(key []byte) ([]byte, error) {
	cell := s.db.readers.Enter()
	state := s.db.state.Load()
	// Check closed after loading the state. The snapshot's versions are dropped only after Close,
	// and only from later states.
	if state == nil || s.closed.Load() {
		cell.Exit()
		return nil, ErrClosed
	}
	value, err := state.get([]byte{}, key, s.seq, readLocalFirst)
	cell.Exit()
	if err == errRemote {
		value, err = s.db.getRemote([]byte{}, key, s, readRemote)
	}
	if err != nil {
		return nil, err
	}
	return value, nil
}

// NewIter returns an iterator over the snapshot. The iterator remains valid after the snapshot is
// closed.
func (s *Snapshot) NewIter(o IterOptions) *Iter {
	it := s.db.newIter(o, s)
	if s.closed.Load() { // after the state was taken, as in Get
		_ = it.Close()
		return &Iter{err: ErrClosed}
	}
	return it
}

// Close releases the snapshot, so that compactions can drop data visible only to it. A second Close
// returns [ErrClosed].
func (s *Snapshot) Close() error {
	if s.closed.Swap(true) {
		return ErrClosed
	}
	s.db.mu.Lock()
	defer s.db.mu.Unlock()
	s.db.snapshots.Remove(s.seq)
	s.db.writeIdle.snapshotClosedLocked()
	return nil
}
