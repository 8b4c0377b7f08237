package replica

import (
	"bytes"
	"encoding/binary"
	"errors"

	"kvd/lsm"
	"kvd/replication/ring"
)

// After a partition has moved to other nodes, its previous owner deletes it. Usually a few range
// tombstones suffice. An object with a pending hint must stay until it has been delivered, however,
// so a partition with hints is deleted key by key, one page for each DropPartition.
//
// A dot is the unique ID that a node assigns to a write; see package version. Once an object is
// deleted, this node no longer knows which dots it has assigned to it, and could reuse one. Both
// paths therefore set partition.handedOffIn, which makes later writes use a new actor; see
// actor.go.
//
// The partition epoch changes whenever the owners do. partition.dropped is the partition epoch in
// which this node has deleted the partition; see droppedPrefix.

const (
	// maxDroppedKeys and maxDroppedReadBytes limit the data that one DropPartition reads.
	maxDroppedKeys      = 1024
	maxDroppedReadBytes = 8 << 20
)

// DropPartition returns the synced job that deletes a page of a partition that has moved away. The
// page starts at from, which is nil for the first. next is nil after the last.
func DropPartition(part ring.Partition, from []byte, done func(next []byte, err error)) *Work {
	w := newJob(JobDropPartition, func(r *Replica, w *Work) error {
		if err := r.dropPartitionPage(w); err != nil {
			return err
		}
		return r.objects.dropFloors(part)
	}, nil)
	w.Lower = from
	w.done = func(err error) { done(w.After, err) }
	return w.on(part, nil).synced()
}

// dropPartitionPage deletes a page of a partition that has moved away, except for objects with
// pending hints. w.Lower is the storage key at which the page starts, and w.After is set to the
// start of the next page.
func (r *Replica) dropPartitionPage(w *Work) error {
	// The commit record may be deleted too, so its state in memory becomes unknown.
	defer r.acceptor.parts[w.Part].commit.Store(commitUnread)
	if isDone, err := r.dropWholePartition(w); isDone || err != nil {
		return err
	}
	if err := r.listKeysToDrop(w); err != nil {
		return err
	}

	return r.objects.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		if w.Epoch != r.objects.placement.Load().EpochOf(w.Part) {
			return ErrStale // the node may be an owner again, so it keeps the data
		}

		p := &r.objects.parts[w.Part]
		// The first chunk deletes the stored tree. A later chunk does so again if the tree was
		// rebuilt and persisted after a chunk had failed.
		if p.dropped != w.Epoch || r.trees.parts[w.Part].persisted {
			r.trees.deleteStored(b, w.Part)
		}

		// From now on an object is deleted with its last hint; see objectStore.retains.
		p.dropped = w.Epoch
		for _, e := range entries {
			if e.Key[0] == DataPrefix {
				key := e.Key[DataHeadBytes:]
				// No hint targets this node itself, so this finds a hint for any node.
				hasHints, err := r.hints.hasOtherTarget(w.Part, key, r.objects.self.Number())
				if err != nil {
					return err
				}
				if hasHints {
					continue
				}
				p.handedOffIn = r.incarnation.current.Load()
			}
			b.Delete(e.Key)
		}
		b.Put(DroppedKey(w.Part), binary.BigEndian.AppendUint64(nil, w.Epoch))
		return r.trees.applyAndDiscard(w.Part, b)
	})
}

// dropWholePartition deletes a partition with range tombstones, without reading its objects. If the
// partition has pending hints, it does nothing and isDone is false.
func (r *Replica) dropWholePartition(w *Work) (isDone bool, err error) {
	p := r.objects.lock(w.Part)
	defer p.mu.Unlock()

	if w.Epoch != r.objects.placement.Load().EpochOf(w.Part) {
		return false, ErrStale // the node may be an owner again, so it keeps the data
	}
	if hasHints, err := r.hints.hasPending(w.Part); hasHints || err != nil {
		return false, err
	}

	var b lsm.Batch
	for _, head := range [][]byte{AppendDataKey(nil, w.Part, nil), TombstoneKey(w.Part, nil)} {
		hasKeys, err := hasPrefix(r.objects.store, head)
		if hasKeys {
			b.DeleteRange(head, PrefixEnd(head))
			p.handedOffIn = r.incarnation.current.Load()
		}
		if err != nil {
			return false, err
		}
	}

	if tree := TreeKey(w.Part); b.Len() > 0 { // a range is cheaper than a deletion per leaf
		b.DeleteRange(tree, PrefixEnd(tree))
	} else {
		// The first range tombstone raises the storage format of a database, which is not worth it
		// for a partition without keys.
		r.trees.deleteStored(&b, w.Part)
	}

	b.Put(DroppedKey(w.Part), binary.BigEndian.AppendUint64(nil, w.Epoch))
	p.dropped = w.Epoch
	return true, r.trees.applyAndDiscard(w.Part, &b)
}

// loadDropped loads partition.dropped for all partitions.
func (st *objectStore) loadDropped() error {
	it := st.store.Iter(droppedPrefix, PrefixEnd(droppedPrefix))
	for it.Next() {
		key := it.Key()[len(droppedPrefix):]
		epoch := it.Value()
		if len(key) != 2 || len(epoch) != 8 || binary.BigEndian.Uint16(key) >= ring.Partitions {
			corrupt := errors.New("the record of a dropped partition is corrupt")
			return errors.Join(corrupt, it.Close())
		}
		st.parts[binary.BigEndian.Uint16(key)].dropped = binary.BigEndian.Uint64(epoch)
	}
	return it.Close()
}

// listKeysToDrop appends a page of a partition's storage keys to w.Entries: first its objects, then
// its tombstone index.
func (r *Replica) listKeysToDrop(w *Work) error {
	read := 0
	for _, head := range [][]byte{AppendDataKey(nil, w.Part, nil), TombstoneKey(w.Part, nil)} {
		end := PrefixEnd(head)
		if string(w.Lower) >= string(end) {
			continue
		}

		it := r.objects.store.Iter([]byte(max(string(head), string(w.Lower))), end)
		for it.Next() {
			key := bytes.Clone(it.Key())
			read += len(it.Value())
			if len(w.Entries) == maxDroppedKeys || read > maxDroppedReadBytes {
				w.After = key
				return it.Close()
			}
			w.Entries = append(w.Entries, Entry{Key: key})
		}

		if err := it.Close(); err != nil {
			return err
		}
	}

	return nil
}

// A deleted partition has a record of the partition epoch in which it was deleted, big endian. The
// node may hold hinted objects of that partition, then or later as a fallback replica. Without the
// record, a restarted node would assume that it has yet to delete the partition, and would keep
// such an object after delivering its last hint. For partition 27 and epoch 22:
//
//	6d 64 00 1b | 00 00 00 00 00 00 00 16
var droppedPrefix = []byte{MetaPrefix, 'd'}

// DroppedKey returns the storage key that records the deletion of a partition.
func DroppedKey(part ring.Partition) []byte {
	return binary.BigEndian.AppendUint16(bytes.Clone(droppedPrefix), uint16(part))
}
