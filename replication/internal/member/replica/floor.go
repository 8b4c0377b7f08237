package replica

import (
	"bytes"
	"encoding/binary"
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
)

// Eviction and the flush commands remove many linearizable keys at once, without a tombstone for
// each, by raising a floor. A floor is a position in a partition's order of Paxos proposals, for
// the keys with one prefix. It covers their records at or below that position, which then count as
// absent; see package floor. A sweep (floorwork.go) later deletes the covered records, and a floor
// is unswept while some may remain.
//
// Floors are replicated in the commit record: a Paxos register under a reserved key of each
// partition, which also commits its transactions; see package cas. A replica may store a commit
// record that is never chosen, so it acts only on floors that are known to be chosen. It copies
// those into the following local record, which also says which of them are unswept. That changes
// in the same batch as the commit record, so a sweep continues after a restart.
//
//	'm' 'z' partition u16   unswept u64, floor.Set
//
// Numbers are big endian. Bit i of unswept belongs to floor i.
var floorPrefix = []byte{MetaPrefix, 'z'}

const unsweptBytes = floor.MaxFloors / 8

func floorKey(part ring.Partition) []byte {
	return binary.BigEndian.AppendUint16(bytes.Clone(floorPrefix), uint16(part))
}

// floorState is the content of that record. It is immutable, and is replaced whenever a sweep in
// progress may miss a record. A sweep clears unswept only if the state is still the one with which
// it began; see replaceFloors.
type floorState struct {
	floor.Set
	unswept uint64
}

var noFloors = new(floorState)

func (st *objectStore) floorsOf(part ring.Partition) *floorState {
	if s := st.parts[part].floors.Load(); s != nil {
		return s
	}
	return noFloors
}

// FloorsOf returns the floors that a replica knows to be chosen. The caller must not modify them.
func FloorsOf(r *Replica, part ring.Partition) *floor.Set { return &r.objects.floorsOf(part).Set }

// NeedsSweep reports whether a partition may have records that its floors cover.
func NeedsSweep(r *Replica, part ring.Partition) bool {
	return r.objects.floorsOf(part).unswept != 0
}

func (st *objectStore) loadFloors() error {
	it := st.store.Iter(floorPrefix, PrefixEnd(floorPrefix))
	for it.Next() {
		key, value := it.Key()[len(floorPrefix):], it.Value()
		set, _, err := floor.Cut(value[min(unsweptBytes, len(value)):])
		if len(set.Floors) == 0 || len(key) != 2 || DecodePartition(key) >= ring.Partitions ||
			binary.BigEndian.Uint64(value)>>len(set.Floors) != 0 {
			corrupt := errors.New("the floors stored on this node are corrupt")
			return errors.Join(corrupt, err, it.Close())
		}
		state := &floorState{Set: set, unswept: binary.BigEndian.Uint64(value)}
		st.parts[DecodePartition(key)].floors.Store(state)
	}
	return it.Close()
}

// afterChanges returns the state after the changes have been stored. A record that arrives below a
// floor makes that floor unswept again.
func (s *floorState) afterChanges(changes []change) *floorState {
	for i := range changes {
		c := &changes[i]
		rec, _ := cas.RecordOf(c.next)
		if cas.IsCommitKey(c.key) {
			s = s.afterCommit(&rec)
		} else if index := s.Covering(c.key, uint64(rec.At)); index >= 0 {
			s = &floorState{Set: s.Set, unswept: s.unswept | 1<<index}
		}
	}
	return s
}

// afterCommit returns the state after the commit record has been replaced or deleted. It adopts the
// record's floors only if they are known to be chosen, and marks the new or raised ones as unswept.
func (s *floorState) afterCommit(commit *cas.Record) *floorState {
	set, _, _ := floor.Cut(commit.Value) // checkCommit has decoded it
	// Set.Changes counts how often a floor has been raised. The state must not be ahead of the
	// stored commit record, so it starts over if that record was deleted or has earlier floors.
	if set.Changes < s.Changes || len(set.Floors) < len(s.Floors) {
		s = noFloors
	}
	if !set.IsChosen || set.Changes == s.Changes {
		return s
	}
	next := &floorState{Set: set, unswept: s.unswept}
	for i, f := range set.Floors {
		if !s.Includes(f) {
			next.unswept |= 1 << i
		}
	}
	return next
}

// afterIngestion returns the state after arbitrary records have been stored. commit is the commit
// record, if it is among them.
// Any of the records may be below a floor, so all floors become unswept.
func (s *floorState) afterIngestion(commit *cas.Record) *floorState {
	if commit.At != 0 {
		s = s.afterCommit(commit)
	}
	if s == noFloors {
		return s
	}
	return &floorState{Set: s.Set, unswept: 1<<len(s.Floors) - 1}
}

// stageFloors adds next to b, unless it is the current state. The caller holds the partition's
// lock, and stores next in partition.floors once b is visible.
func (st *objectStore) stageFloors(b *lsm.Batch, part ring.Partition, next *floorState) {
	switch next {
	case st.floorsOf(part): // unchanged
	case noFloors:
		b.Delete(floorKey(part))
	default:
		b.Put(floorKey(part), next.AppendTo(binary.BigEndian.AppendUint64(nil, next.unswept)))
	}
}

// replaceFloors stores next, provided that the state is still old.
func (st *objectStore) replaceFloors(part ring.Partition, old, next *floorState) error {
	p := st.lock(part)
	defer p.mu.Unlock()
	if st.floorsOf(part) != old {
		return nil
	}
	var b lsm.Batch
	st.stageFloors(&b, part, next)
	err := applyMetadata(st.store, &b)
	if IsVisible(err) {
		p.floors.Store(next)
	}
	return err
}

// dropFloors deletes the floors of a partition that has moved away, once its commit record is gone.
func (st *objectStore) dropFloors(part ring.Partition) error {
	old := st.floorsOf(part)
	if old == noFloors {
		return nil
	}
	hasCommit, err := HasKey(st.store, DataKey(part, cas.CommitKey(part)))
	if hasCommit || err != nil {
		return err
	}
	return st.replaceFloors(part, old, noFloors)
}

// floorMark returns the entry that ends each page of a scan in a partition with floors. A replica
// that has applied later floors than the scan may have swept records that the scan still expects,
// and the mark lets the coordinator detect that. It is encoded as a tombstone under the key of the
// commit record, with floor.Set.Changes in place of a position. It must be taken after the page has
// been read.
func (st *objectStore) floorMark(part ring.Partition) (mark Entry, ok bool) {
	rec := cas.Record{At: cas.At(st.floorsOf(part).Changes), Deleted: true}
	if rec.At == 0 {
		return Entry{}, false
	}
	return Entry{Part: part, Key: cas.CommitKey(part), Object: rec.Object().AppendTo(nil)}, true
}

// CutFloorMark returns the entries of a page without its floor mark, and floor.Set.Changes of the
// replica that has read it, or 0 if the page has no mark.
func CutFloorMark(page []Entry) (entries []Entry, changes uint64) {
	last := len(page) - 1
	if last < 0 || !cas.IsCommitKey(page[last].Key) {
		return page, 0
	}
	o, _, err := decodeStored(page[last].Object, nil, page[last].Part, page[last].Key)
	rec, isRecord := cas.RecordOf(o)
	if err != nil || !isRecord { // a client's value under the reserved key; see legacyobject.go
		return page, 0
	}
	return page[:last], uint64(rec.At)
}
