package replica

import (
	"bytes"
	"encoding/binary"
	"errors"

	"kvd/lsm"
	"kvd/replication/ring"
)

const (
	// maxDroppedKeys and maxDroppedReadBytes bound what is looked at in one piece of work.
	maxDroppedKeys      = 1024
	maxDroppedReadBytes = 8 << 20
)

// dropPartitionPage drops a page of a partition that this node has left. Lower is the key of the
// store that it begins with, After that of the next one.
func (r *Replica) dropPartitionPage(w *Work) error {
	if isDone, err := r.dropWholePartition(w); isDone || err != nil {
		return err
	}
	if err := r.listKeysToDrop(w); err != nil {
		return err
	}
	return r.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		if w.Stamp != r.placement.Load().Stamp(w.Part) {
			return ErrStale // this node may be to hold it again: it keeps what it has
		}
		p := &r.parts[w.Part]
		if p.dropped != w.Stamp || p.merkle.persisted { // it is made anew after a turn that failed
			r.deleteStoredTree(b, w.Part)
		}
		p.dropped = w.Stamp // from now on objects go with the last hint for them: see keeps
		for _, e := range entries {
			if e.Key[0] == DataPrefix {
				isOwed, err := r.hasOtherHint(w.Part, e.Key[DataHeadBytes:], r.self.Number())
				if err != nil {
					return err
				}
				if isOwed {
					continue
				}
				p.handedOffIn = r.incarnation.Load()
			}
			b.Delete(e.Key)
		}
		b.Put(DroppedKey(w.Part), binary.BigEndian.AppendUint64(nil, w.Stamp))
		return r.applyAndDiscardTree(p, b)
	})
}

// dropWholePartition drops all that there is of a partition, without a look at it. IsDone is false
// if some of it is owed to others.
func (r *Replica) dropWholePartition(w *Work) (isDone bool, err error) {
	p := &r.parts[w.Part]
	p.mu.Lock()
	defer p.mu.Unlock()
	if w.Stamp != r.placement.Load().Stamp(w.Part) {
		return false, ErrStale // this node may be to hold it again: it keeps what it has
	}
	if owes, err := r.hasHintsLocked(w.Part); owes || err != nil {
		return false, err
	}
	var b lsm.Batch
	for _, head := range [][]byte{AppendDataKey(nil, w.Part, nil), TombstoneKey(w.Part, nil)} {
		it := r.store.Iter(head, PrefixEnd(head))
		if it.Next() {
			b.DeleteRange(head, PrefixEnd(head))
			p.handedOffIn = r.incarnation.Load()
		}
		if err := it.Close(); err != nil {
			return false, err
		}
	}
	r.deleteStoredTree(&b, w.Part)
	b.Put(DroppedKey(w.Part), binary.BigEndian.AppendUint64(nil, w.Stamp))
	p.dropped = w.Stamp
	return true, r.applyAndDiscardTree(p, &b)
}

// applyAndDiscardTree applies a batch that drops objects of a partition together with its tree.
func (r *Replica) applyAndDiscardTree(p *partition, b *lsm.Batch) error {
	err := r.store.Apply(b)
	if err == nil || errors.Is(err, lsm.ErrInDoubt) {
		p.merkle.discard()
	}
	return err
}

func (r *Replica) loadDropped() error {
	it := r.store.Iter(droppedPrefix, PrefixEnd(droppedPrefix))
	for it.Next() {
		key, stamp := it.Key()[len(droppedPrefix):], it.Value()
		if len(key) != 2 || len(stamp) != 8 || binary.BigEndian.Uint16(key) >= ring.Partitions {
			damaged := errors.New("the record of a dropped partition is corrupt")
			return errors.Join(damaged, it.Close())
		}
		r.parts[binary.BigEndian.Uint16(key)].dropped = binary.BigEndian.Uint64(stamp)
	}
	return it.Close()
}

// listKeysToDrop lists keys of the store that are about a partition: its objects, then its deleted
// keys.
func (r *Replica) listKeysToDrop(w *Work) error {
	read := 0
	for _, head := range [][]byte{AppendDataKey(nil, w.Part, nil), TombstoneKey(w.Part, nil)} {
		end := PrefixEnd(head)
		if string(w.Lower) >= string(end) {
			continue
		}
		it := r.store.Iter([]byte(max(string(head), string(w.Lower))), end)
		for it.Next() {
			key := bytes.Clone(it.Key())
			if read += len(it.Value()); len(w.Entries) == maxDroppedKeys ||
				read > maxDroppedReadBytes {
				w.After, w.Result.More = key, true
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

// A partition that was dropped has a key that says under which stamp, big endian. This node may
// stand in for its owners, then or later: without the key the last hint would leave its object
// behind after a stop. Partition 27, epoch 22:
//
//	6d 64 00 1b | 00 00 00 00 00 00 00 16
var droppedPrefix = []byte{MetaPrefix, 'd'}

func DroppedKey(part ring.Partition) []byte {
	return binary.BigEndian.AppendUint16(bytes.Clone(droppedPrefix), uint16(part))
}
