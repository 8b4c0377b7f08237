// Package offlinemerge merges the stores of the stopped nodes of a cluster, partition by partition.
// An export and a restore into a running cluster read a backup in this way. The result includes
// every write that any of the stores has, and the writes of transactions that are only in a commit
// record.
//
// A commit record lists the writes of a partition's committed transactions until they have reached
// their keys; see package cas. It also holds the partition's floors, below which the Paxos records
// with a key prefix count as deleted; see package floor. The writes of an intent count if the
// commit record of its home has the mark of their transaction; see package twophase.
package offlinemerge

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Source is the store of a stopped node.
type Source struct {
	Store replica.Store
	Self  ring.NodeID
	Place *ring.Placement // nil if the node has not stored a topology

	it replica.StoreIter // nil after the last object
}

// next advances to the next object. An error must end the merge, because the other copies alone may
// be stale.
func (s *Source) next() error {
	if s.it.Next() {
		return nil
	}
	it := s.it
	s.it = nil
	return it.Close()
}

// mergeInto merges an encoded object of this source into o. It ignores a Paxos record if the
// partition has moved away from this source. The owners may since have deleted the key and purged
// its tombstone, and the record would then resurrect the key.
func (s *Source) mergeInto(o *version.Object, part ring.Partition, encoded []byte) error {
	own, err := version.DecodeObject(bytes.Clone(encoded))
	if err != nil {
		return err
	}
	_, isRecord := cas.RecordOf(own)
	if !isRecord || s.Place == nil || s.Place.Writes(s.Self, part) {
		*o = version.Merge(*o, own, version.KeepSiblings)
	}
	return nil
}

// merge is the state of Each.
type merge struct {
	sources []*Source
	now     int64 // in Unix milliseconds
	fn      func(key []byte, values []version.Sibling) error
	// committed holds the remaining writes in the commit record of the partition, in key order.
	committed []cas.CommitEntry
	floors    floor.Set // of that record
}

// Each calls fn for each key, with the values that have not expired at now, in Unix milliseconds.
// The keys are ordered by partition, and then by key.
func Each(sources []*Source, now int64,
	fn func(key []byte, values []version.Sibling) error) (err error) {
	for _, s := range sources {
		s.it = s.Store.Iter(replica.ObjectKeys())
		err = errors.Join(err, s.next())
	}

	m := &merge{sources: sources, now: now, fn: fn}
	for part := ring.Partition(0); err == nil && part < ring.Partitions; part++ {
		err = m.mergePartition(part)
	}

	for _, s := range sources {
		// After a complete merge every iterator is at its end. One that is not has stopped at a key
		// that belongs to no partition.
		if s.it == nil {
			continue
		}
		if err == nil {
			err = fmt.Errorf("%q is not the storage key of an object", s.it.Key())
		}
		err = errors.Join(err, s.it.Close())
	}
	return err
}

// Get returns the values of one key, as Each would. It may be called while Each runs.
func Get(sources []*Source, now int64, key []byte) (values []version.Sibling, err error) {
	m := &merge{now: now, fn: func(_ []byte, found []version.Sibling) error {
		values = found
		return nil
	}}

	part := ring.PartitionOf(key)
	lower := replica.DataKey(part, key)
	for _, s := range sources {
		own := &Source{Store: s.Store, Self: s.Self, Place: s.Place,
			it: s.Store.Iter(lower, append(slices.Clip(lower), 0))}
		m.sources = append(m.sources, own)
		err = errors.Join(err, own.next())
	}

	if err == nil {
		err = m.loadCommitted(part)
	}
	if err == nil {
		m.committed = slices.DeleteFunc(m.committed,
			func(e cas.CommitEntry) bool { return !bytes.Equal(e.Key, key) })
		err = m.mergeKeys(part)
	}

	for _, s := range m.sources {
		if s.it != nil {
			err = errors.Join(err, s.it.Close())
		}
	}
	return values, err
}

// nextKey returns the lowest remaining key of a partition, or nil if there is none.
func (m *merge) nextKey(part ring.Partition) (lowest []byte) {
	if len(m.committed) > 0 {
		lowest = m.committed[0].Key
	}
	for _, s := range m.sources {
		if key := s.keyIn(part); key != nil && (lowest == nil || bytes.Compare(key, lowest) < 0) {
			lowest = key
		}
	}
	return bytes.Clone(lowest)
}

// keyIn returns the key at the position of s, or nil if it is not in the partition.
func (s *Source) keyIn(part ring.Partition) []byte {
	if s.it != nil {
		if at, key, ok := replica.ObjectKey(s.it.Key()); ok && at == part {
			return key
		}
	}
	return nil
}

// mergePartition merges the copies of each key of a partition, and passes their values to m.fn.
func (m *merge) mergePartition(part ring.Partition) error {
	if m.nextKey(part) == nil {
		return nil
	}
	if err := m.loadCommitted(part); err != nil {
		return fmt.Errorf("commit record of partition %d: %w", part, err)
	}
	return m.mergeKeys(part)
}

// mergeKeys is mergePartition once the commit record is loaded.
func (m *merge) mergeKeys(part ring.Partition) error {
	for key := m.nextKey(part); key != nil; key = m.nextKey(part) {
		var merged version.Object
		for _, s := range m.sources {
			if !bytes.Equal(s.keyIn(part), key) {
				continue
			}
			if err := s.mergeInto(&merged, part, s.it.Value()); err != nil {
				return fmt.Errorf("%q: %w", key, err)
			}
			if err := s.next(); err != nil {
				return err
			}
		}

		if len(m.committed) > 0 && bytes.Equal(m.committed[0].Key, key) {
			merged = cas.Overlay(merged, m.committed[0].Object()) // it may not have reached the key
			m.committed = m.committed[1:]
		}

		// An object that is not a Paxos record yields the position 0, which no floor covers.
		if rec, _ := cas.RecordOf(merged); m.floors.Covers(key, uint64(rec.At)) {
			continue // evicted or flushed; see package floor
		}

		values := merged.ValuesAt(m.now)
		// The commit record is internal. Values under its key belong to a client only if a release
		// without transactions has stored them; see replica.IsLegacy. The commit record itself has
		// the actor that is reserved for Paxos records, cas.Actor.
		if cas.IsCommitKey(key) {
			values = slices.DeleteFunc(values,
				func(s version.Sibling) bool { return s.Dot.Actor == cas.Actor })
		}

		if len(values) > 0 {
			if err := m.fn(key, values); err != nil {
				return err
			}
		}
	}

	return nil
}

// loadCommitted reads the latest commit record of a partition, as a new leader would.
func (m *merge) loadCommitted(part ring.Partition) error {
	value, err := m.commitValue(part)
	if err != nil {
		return err
	}
	m.floors, _, _ = floor.Cut(value) // DecodeCommit reports malformed floors
	commit, err := cas.DecodeCommit(value)
	if err != nil {
		return err
	}

	m.committed = commit.Entries
	for i := range commit.Intents {
		isMarked, err := m.isMarked(&commit.Intents[i])
		if err != nil {
			return fmt.Errorf("partition %d: %w", commit.Intents[i].Home, err)
		}
		if isMarked {
			m.committed = append(m.committed, commit.Intents[i].Writes...)
		}
	}

	// An intent may write a key that has an entry too. The later version comes first, and remains.
	slices.SortFunc(m.committed, func(a, b cas.CommitEntry) int {
		return cmp.Or(bytes.Compare(a.Key, b.Key), cmp.Compare(b.Version, a.Version))
	})
	m.committed = slices.CompactFunc(m.committed,
		func(a, b cas.CommitEntry) bool { return bytes.Equal(a.Key, b.Key) })
	return nil
}

// isMarked reports whether the transaction of an intent has committed. If its mark has been
// forgotten, its writes are under their own keys.
func (m *merge) isMarked(in *cas.Intent) (bool, error) {
	value, err := m.commitValue(in.Home)
	if err != nil {
		return false, err
	}
	home, err := cas.DecodeCommit(value)
	return slices.ContainsFunc(home.Marks, func(m cas.Mark) bool { return m.ID == in.ID }), err
}

// commitValue returns the value of the latest commit record of a partition.
func (m *merge) commitValue(part ring.Partition) ([]byte, error) {
	var merged version.Object
	for _, s := range m.sources {
		encoded, err := s.Store.Get(nil, replica.DataKey(part, cas.CommitKey(part)))
		if err == nil && !replica.IsEncodedLegacy(cas.CommitKey(part), encoded) {
			err = s.mergeInto(&merged, part, encoded)
		}
		if err != nil && !errors.Is(err, lsm.ErrNotFound) {
			return nil, err
		}
	}
	record, _ := cas.RecordOf(merged)
	return record.Value, nil
}
