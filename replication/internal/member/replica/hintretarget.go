package replica

import (
	"bytes"
	"errors"
	"slices"

	"kvd/lsm"
	"kvd/replication/ring"
)

// A partition can move while hints for its previous owners are pending. The writes must then reach
// the nodes that have taken over, so RetargetHints gives those hints new targets.

// RetargetHints returns the job that replaces each hint in parts whose target is no longer a
// replica with hints for the nodes that are.
func RetargetHints(parts []ring.Partition, done func(error)) *Work {
	return newJob(JobRetargetHints, func(r *Replica, w *Work) error {
		return errors.Join(r.hints.retarget(w, parts), r.recordHints.retarget(w, parts))
	}, done)
}

// retarget holds a partition's lock for only a few hints at a time.
func (hs *hintStore) retarget(w *Work, parts []ring.Partition) (err error) {
	for _, part := range parts {
		for _, node := range hs.counts.Targets() {
			for next := hs.kind.Key(node, part, nil); next != nil; w.yield() {
				if next, err = hs.retargetChunk(w, node, part, next); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// retargetChunk retargets up to lockedObjects hints for node, starting at the storage key from. It
// returns the key of the next hint, or nil if there is none.
func (hs *hintStore) retargetChunk(w *Work, node uint32, part ring.Partition, from []byte) (
	next []byte, err error) {
	p := hs.objects.lock(part)
	defer p.mu.Unlock()

	targets := hs.targetsFor(part, node)
	if slices.Contains(targets, node) { // the node is still a replica, so its hints stay
		return nil, nil
	}

	it := hs.objects.store.Iter(from, PrefixEnd(hs.kind.Key(node, part, nil)))
	var b lsm.Batch
	var added []uint32
	// adopted has the keys that this node may have stored as a fallback replica, and now owns. A
	// fallback replica does not record its writes for the change feed, so they get their journal
	// entries here; see journal.go.
	var adopted []Entry
	deleted := 0
	for it.Next() {
		if deleted == lockedObjects {
			next = bytes.Clone(it.Key())
			break
		}

		key := it.Key()[hintHeadBytes:]
		for _, target := range targets {
			name := hs.kind.Key(target, part, key)
			exists, err := HasKey(hs.objects.store, name)
			if err != nil {
				return nil, errors.Join(err, it.Close())
			}
			if !exists {
				b.Put(name, nil)
				added = append(added, target)
			}
		}

		if hs.kind == ObjectHints && hs.objects.retains(part) {
			adopted = append(adopted, Entry{Key: bytes.Clone(key)})
		}
		b.Delete(it.Key())
		deleted++
	}

	if err := it.Close(); err != nil || deleted == 0 {
		return nil, err
	}

	err = hs.objects.applyTouched(&b, w.WallMillis, adopted)
	if IsVisible(err) {
		hs.counts.Add(added, 1)
		hs.counts.Add([]uint32{node}, -deleted)
	}
	return next, err
}

// targetsFor returns the nodes that must receive a write that was meant for the given node. That is
// the node itself if it still receives the partition's writes, and otherwise all other nodes that
// do. A hint does not record which node replaced its target, and delivering it only to an owner
// that already has the write would leave one replica without it.
//
// A hint for a Paxos record (see recordhint.go) gets no new target, because a move copies all
// records. It is also dropped once this node no longer replicates the partition.
func (hs *hintStore) targetsFor(part ring.Partition, node uint32) (all []uint32) {
	place := hs.objects.placement.Load()
	if hs.kind == RecordHints && !place.Writes(hs.objects.self, part) {
		return nil
	}
	for _, id := range place.Writers(part) {
		switch {
		case id.Number() == node:
			return []uint32{node}
		case id != hs.objects.self && hs.kind == ObjectHints:
			all = append(all, id.Number())
		}
	}
	return all
}
