package main

import (
	"fmt"
	"time"

	"kvd/bench"
)

const (
	raftValueBytes = 1000
	raftEntryBytes = bench.DefaultKeyBytes + raftValueBytes
	raftBatch      = 8      // entries per synced write
	raftRetained   = 10_000 // entries that a truncation leaves
)

// raftLog is implemented by stores with range deletions. It has one caller at a time.
type raftLog interface {
	// Append writes concatenated pairs of raftEntryBytes each in one batch.
	Append(entries []byte) error
	DeleteRange(lower, upper []byte) error
}

// stageRaftLog appends s.DataBytes to a log whose head is truncated periodically. That is how a
// Raft implementation uses an engine: synced batches at the end, and range deletions of the oldest
// entries.
func (s *session) stageRaftLog(open opener) error {
	if !s.wants(rowNames(raftLines())...) {
		return nil
	}

	s, err := s.withValueSize(raftValueBytes)
	if err != nil {
		return err
	}

	s.base.Class = synced
	return s.fresh(open, s.base, rowRaftLog, func(t store, dir string) error {
		var head uint64
		var peak int64
		before := writeCostNow(dir)
		o, err := parallel(1, func(int, time.Time) (_ uint64, err error) {
			head, peak, err = s.appendLog(t.(raftLog), dir)
			return s.keys, err
		})
		if err != nil {
			return err
		}
		s.showSettled(rowRaftLog, dir, before, o)
		s.show(rowRaftPeak, float64(peak)/1e6)
		return s.verifyLog(t, head)
	})
}

// appendLog writes every key in order. It returns the index of the first remaining entry, and the
// highest disk usage before a truncation.
func (d *data) appendLog(log raftLog, dir string) (head uint64, peak int64, err error) {
	retained := min(raftRetained, d.keys/4) // a short run must truncate too
	key := func(i uint64) []byte { return d.space.AppendKey(nil, d.space.Loaded(i)) }
	var entries []byte
	for next := uint64(0); next < d.keys; {
		entries = entries[:0]
		for end := min(next+raftBatch, d.keys); next < end; next++ {
			entries = d.space.AppendKey(entries, d.space.Loaded(next))
			entries = d.values.Append(entries, d.space.Loaded(next), 1)
		}
		if err := log.Append(entries); err != nil {
			return 0, 0, err
		}
		if next-head < 2*retained {
			continue
		}

		peak = max(peak, diskBytes(dir))
		if err := log.DeleteRange(key(head), key(next-retained)); err != nil {
			return 0, 0, err
		}
		head = next - retained
	}

	return head, peak, nil
}

// verifyLog checks that the store holds exactly the entries from head on.
func (d *data) verifyLog(t store, head uint64) error {
	r := d.newReader(t, 1, 1, 0)
	next := head
	var bad error
	_, err := t.Scan(nil, -1, func(key, value []byte) bool {
		bad = r.pair(d.space.Loaded(next), key, value)
		next++
		return bad == nil
	})
	if err != nil {
		return err
	}
	if bad == nil && next != d.keys {
		return fmt.Errorf("the log ends at entry %d instead of %d", next, d.keys)
	}
	return bad
}
