package replication

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
)

// A node that a partition has left keeps what it had until most owners have taken it in once more
// (cover.go): a late write may be nowhere else. Then it drops that at once, or a few objects at a
// time if it owes some to others, which it keeps: it stands in for them like any node. The
// deletions make the engine free the room. Only the last step is told, so after a crash all of it
// is simply done again.

// leaving is what this node has to drop.
type leaving struct {
	epoch    uint64                    // of the topology that the list was made for
	parts    []ring.Partition          // that may have to wait
	next     time.Duration             // when these are looked at
	dropping map[ring.Partition]uint64 // under way or over, by the stamp
	doing    int                       // under way
}

const (
	leavesMost = 4 // partitions that are dropped at a time
	leavePause = 100 * time.Millisecond
	// leaveRetry is the time between two tries when the store fails.
	leaveRetry = time.Second
)

const (
	// maxDroppedKeys and maxDroppedReadBytes bound what is looked at in one piece of work.
	maxDroppedKeys      = 1024
	maxDroppedReadBytes = 8 << 20
)

// tickLeave begins to drop partitions that most owners have taken in.
func (c *Core) tickLeave() {
	l := &c.leaving
	if l.epoch != c.place.Epoch {
		c.beginLeaving()
	}
	if c.now.Since < l.next {
		return
	}
	l.next = never
	l.parts = slices.DeleteFunc(l.parts, func(part ring.Partition) bool {
		if l.doing == leavesMost || !c.place.Move(part).Relieved(c.pulledFromHere(part), c.isLost) {
			l.next = c.now.Since + leavePause
			return false
		}
		l.dropping[part] = c.place.Stamp(part)
		c.leavePage(part, nil)
		return true
	})
}

// beginLeaving lists the partitions that this node has left and not dropped yet.
func (c *Core) beginLeaving() {
	l := &c.leaving
	before := l.dropping
	l.epoch, l.parts, l.next = c.place.Epoch, nil, never
	l.dropping = make(map[ring.Partition]uint64)
	for part := range ring.Partition(ring.Partitions) {
		switch stamp := c.place.Stamp(part); {
		case !c.hasLeft(c.self, part):
		case before[part] == stamp:
			l.dropping[part] = stamp
		default:
			l.parts, l.next = append(l.parts, part), c.now.Since
		}
	}
}

// hasLeft reports whether a node has left a partition and may not have dropped it yet.
func (c *Core) hasLeft(id ring.NodeID, part ring.Partition) bool {
	move := c.place.Move(part)
	return move != nil && slices.Contains(move.Left, id)
}

func (c *Core) leavePage(part ring.Partition, lower []byte) {
	c.leaving.doing++
	c.do(&Work{Kind: WorkLeave, For: forLeaving, Part: part, Lower: lower, Durability: lsm.Sync})
}

// pageLeft goes on when a page is gone for good.
func (c *Core) pageLeft(w *Work) {
	if w.Result.Err == nil && !w.Result.Durable {
		return
	}
	l := &c.leaving
	l.doing--
	switch {
	case w.Stamp != c.place.Stamp(w.Part): // it is on the list again if it still is to be dropped
	case w.Result.Err != nil:
		c.hasFailed(w.Part, c.self) // if it is being removed, the steward does not wait for it
		delete(l.dropping, w.Part)
		l.parts, l.next = append(l.parts, w.Part), c.now.Since+leaveRetry
		return
	case w.Result.More:
		c.leavePage(w.Part, w.After)
		return
	default:
		c.hasDropped(w.Part)
	}
	l.next = min(l.next, c.now.Since)
}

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

// A partition that was dropped has a key that says under which stamp, big endian. This node may
// stand in for its owners, then or later: without the key the last hint would leave its object
// behind after a stop. Partition 27, epoch 22:
//
//	6d 64 00 1b | 00 00 00 00 00 00 00 16
var droppedPrefix = []byte{MetaPrefix, 'd'}

func DroppedKey(part ring.Partition) []byte {
	return binary.BigEndian.AppendUint16(bytes.Clone(droppedPrefix), uint16(part))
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
			if read += len(it.Value()); len(w.Entries) == maxDroppedKeys || read > maxDroppedReadBytes {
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

// discard lets go of the tree of a partition that is being dropped.
func (s *merkleState) discard() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.tree, s.tracked, s.built, s.persisted, s.rootValid = nil, false, false, false, false
	s.discards++
}
