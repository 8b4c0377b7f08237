package replica

import (
	"cmp"
	"encoding/binary"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A hint records that a target node has missed a write. It contains only the key. The object is
// stored under its normal key, whether this node is an owner or a fallback replica, and hinted
// handoff sends the current object. A key that was written many times during an outage is therefore
// sent once.
//
// A target is identified by its node number (ring.NodeID.Number). A Replica has one hintStore for
// objects, and one for Paxos records; see recordhint.go.
//
// A hint is stored with an empty value, under the following key. Its first three fields are
// big-endian, and take hintHeadBytes.
//
//	kind u8 | target u32 | partition u16 | key of the object

// ErrHintsFull is returned by a fallback replica that has too many pending hints for the target
// node, or that is itself no longer meant to store data.
var ErrHintsFull = errors.New("too many pending hints for one node")

// hintStore stores, reads, retargets and deletes hints. The hints of a partition change only under
// partition.mu, and counts is updated before that lock is released.
type hintStore struct {
	kind        HintKind
	objects     *objectStore
	trees       *treeStore
	incarnation *incarnation
	counts      HintCounts
}

// HintCounts holds the number of pending hints for each target node. It is safe for concurrent use.
type HintCounts struct {
	total atomic.Int64
	mu    sync.Mutex
	count map[uint32]int // by node number
	// newTargets holds the nodes whose count has risen from zero since the last TakeNewTargets.
	newTargets    []uint32
	hasNewTargets atomic.Bool // newTargets is not empty
	dropped       atomic.Uint64
}

// load counts the stored hints.
func (hs *hintStore) load() error {
	h := &hs.counts
	h.count = make(map[uint32]int)
	it := hs.objects.store.Iter([]byte{byte(hs.kind)}, []byte{byte(hs.kind) + 1})
	for it.Next() {
		if k := it.Key(); len(k) > hintHeadBytes {
			h.Add([]uint32{binary.BigEndian.Uint32(k[1:])}, 1)
		}
	}
	return it.Close()
}

// Add adds n to the count of each of the nodes.
func (h *HintCounts) Add(nodes []uint32, n int) {
	if len(nodes) == 0 {
		return
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	for _, node := range nodes {
		if h.count[node] == 0 && n > 0 {
			h.newTargets = append(h.newTargets, node)
			h.hasNewTargets.Store(true)
		}
		h.total.Add(int64(n))
		h.count[node] += n
		if h.count[node] == 0 {
			delete(h.count, node)
		}
	}
	if invariants.Enabled {
		h.assertState()
	}
}

// Total returns the number of pending hints for all targets.
func (h *HintCounts) Total() int64 { return h.total.Load() }

// Dropped returns the number of hints that were not stored because of HintsMax.
func (h *HintCounts) Dropped() uint64 { return h.dropped.Load() }

// Of returns the number of pending hints for one target.
func (h *HintCounts) Of(node uint32) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.count[node]
}

// Targets returns the numbers of the nodes with pending hints, sorted.
func (h *HintCounts) Targets() []uint32 {
	if h.total.Load() == 0 {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Sorted(maps.Keys(h.count))
}

// TakeNewTargets returns the nodes whose count has risen from zero since the previous call.
func (h *HintCounts) TakeNewTargets() []uint32 {
	if !h.hasNewTargets.Load() {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	targets := h.newTargets
	h.newTargets = nil
	h.hasNewTargets.Store(false)
	return targets
}

// stage adds the hints of w that are not yet stored to b. It returns the target of each added
// hint, which the caller counts once b is visible. The caller holds partition.mu.
func (hs *hintStore) stage(b *lsm.Batch, w *Work) (added []uint32, err error) {
	if len(w.Targets) == 0 {
		return nil, nil
	}
	if hs.objects.isLeaving() && !hs.objects.placement.Load().Writes(hs.objects.self, w.Part) {
		return nil, ErrHintsFull // the sender does not know yet that this node is leaving
	}
	targets := hs.currentTargets(w)
	for i := 0; i < w.NumKeys() && err == nil; i++ {
		added, err = hs.stageKey(b, w.Part, w.KeyAt(i).Key, targets, added)
	}
	return added, err
}

// stageKey adds the hints for one key to b, and appends their targets to added.
func (hs *hintStore) stageKey(b *lsm.Batch, part ring.Partition, key []byte, targets,
	added []uint32) ([]uint32, error) {
	for _, node := range targets {
		hint := hs.kind.Key(node, part, key)
		exists, err := HasKey(hs.objects.store, hint)
		if err != nil {
			return nil, err
		}
		if exists {
			continue
		}

		// An owner may drop the hint, because anti-entropy compares its copy with the target's. The
		// copy of a fallback replica reaches the owners only through the hint.
		if hs.counts.Of(node) >= wire.HintsMax {
			if !hs.objects.placement.Load().Writes(hs.objects.self, part) {
				return nil, ErrHintsFull
			}
			hs.counts.dropped.Add(1)
			continue
		}
		b.Put(hint, nil)
		added = append(added, node)
	}

	return added, nil
}

// currentTargets maps w.Targets to the nodes that need a hint under the current placement.
func (hs *hintStore) currentTargets(w *Work) (all []uint32) {
	for _, target := range w.Targets {
		for _, node := range hs.targetsFor(w.Part, target) {
			if !slices.Contains(all, node) {
				all = append(all, node)
			}
		}
	}
	return all
}

// hintPageBytes limits the objects of a page of hints, which takes one round trip.
const hintPageBytes = 1 << 20

// ReadHints returns the job that reads up to limit hints for a target, with their current objects.
// after is the storage key of the hint that precedes them, or nil.
func ReadHints(kind HintKind, target uint32, after []byte, limit int,
	done func(hints []Entry, hasMore bool, err error)) *Work {
	run := func(r *Replica, w *Work) error { return r.hintsOf(kind).page(w, target, after, limit) }
	w := newJob(JobReadHints, run, nil)
	w.done = func(err error) { done(w.Result.Entries, w.Result.More, err) }
	return w
}

func (hs *hintStore) page(w *Work, target uint32, after []byte, limit int) error {
	prefix := binary.BigEndian.AppendUint32([]byte{byte(hs.kind)}, target)
	lower := prefix
	if after != nil {
		lower = append(append([]byte(nil), after...), 0)
	}

	it := hs.objects.store.Iter(lower, PrefixEnd(prefix))
	size := 0
	for ; it.Next(); w.yield() {
		if len(w.Result.Entries) >= limit || size > hintPageBytes {
			w.Result.More = true
			break
		}

		k := it.Key()
		part := DecodePartition(k[hintHeadBytes-2:])
		key := append([]byte(nil), k[hintHeadBytes:]...)
		o, data, err := hs.objects.read(part, key)
		if err != nil {
			// A corrupt object must not block the handoff of other objects.
			w.Result.Entries = append(w.Result.Entries, Entry{Part: part, Key: key, Corrupt: true})
			continue
		}

		size += len(data) + len(key)
		w.Result.Entries = append(w.Result.Entries,
			Entry{Part: part, Key: key, Digest: o.Digest(), Object: data})
	}

	return it.Close()
}

// DeleteHints returns the job that deletes the hints that have been delivered to a target. Each
// entry has the digest of the object that was sent. The job continues after an error, and done
// learns whether it has deleted any hint.
func DeleteHints(kind HintKind, target uint32, delivered []Entry,
	done func(hasDeleted bool)) *Work {
	w := newJob(JobDeleteHints, func(r *Replica, w *Work) (err error) {
		for _, e := range delivered {
			err = cmp.Or(err, r.hintsOf(kind).removeDelivered(w, target, e))
			w.yield()
		}
		return err
	}, nil)
	w.done = func(error) { done(w.Result.Changed) }
	return w
}

// removeDelivered deletes a delivered hint, unless the object has changed since it was sent. A
// fallback replica deletes the object together with its last hint.
func (hs *hintStore) removeDelivered(w *Work, target uint32, e Entry) error {
	if err := hs.objects.prefetchRemote(e.Part, e.Key); err != nil {
		return err
	}

	p := hs.objects.lock(e.Part)
	defer p.mu.Unlock()

	o, _, err := hs.objects.read(e.Part, e.Key)
	if err != nil {
		return err
	}
	if o.Digest() != e.Digest { // the target lacks the latest write, so the hint is still needed
		return nil
	}

	hint := hs.kind.Key(target, e.Part, e.Key)
	if exists, err := HasKey(hs.objects.store, hint); !exists {
		return err
	}

	var b lsm.Batch
	b.Delete(hint)
	var dropped []change
	// A node that holds the object only for its hints deletes it with the last one. It thereby
	// forgets the dots (the IDs of writes) that it has assigned to the key. handedOffIn records the
	// incarnation in which that has happened, so that writer.update begins a new one before it
	// assigns another dot.
	if hs.kind == ObjectHints && !hs.objects.retains(e.Part) {
		more, err := hs.hasOtherTarget(e.Part, e.Key, target)
		if err != nil {
			return err
		}
		if !more {
			b.Delete(AppendDataKey(nil, e.Part, e.Key))
			p.handedOffIn = hs.incarnation.current.Load()
			dropped = []change{{key: e.Key, old: o}} // for the Merkle tree, if the node has one
			hs.trees.stage(&b, e.Part, dropped)
		}
	}

	if invariants.Enabled {
		hs.trees.assertStaged(&b, e.Part, dropped)
	}
	err = applyMetadata(hs.objects.store, &b)
	if IsVisible(err) { // the batch was applied, even if there is an error
		hs.trees.commit(e.Part, dropped, w.WallMillis)
		hs.counts.Add([]uint32{target}, -1)
		w.Result.Changed = true
	}
	return err
}

// hasOtherTarget reports whether the key has a hint for a target other than node.
func (hs *hintStore) hasOtherTarget(part ring.Partition, key []byte, node uint32) (bool, error) {
	for _, n := range hs.counts.Targets() {
		if n == node {
			continue
		}
		hint := hs.kind.Key(n, part, key)
		if has, err := HasKey(hs.objects.store, hint); has || err != nil {
			return has, err
		}
	}
	return false, nil
}

// FindHinted returns the job that lists the partitions with pending hints for ordinary objects. It
// calls done only if it succeeds.
func FindHinted(done func(*ring.PartitionSet)) *Work {
	parts := new(ring.PartitionSet)
	find := func(r *Replica, _ *Work) error {
		for part := range ring.Partition(ring.Partitions) {
			p := r.objects.lock(part)
			has, err := r.hints.hasPending(part)
			p.mu.Unlock()
			if err != nil {
				return err
			}
			if has {
				parts.Flip(int(part))
			}
		}
		return nil
	}
	return newJob(JobReadHints, find, func(err error) {
		if err == nil {
			done(parts)
		}
	})
}

// hasPending reports whether the partition has any pending hint. The caller holds partition.mu.
func (hs *hintStore) hasPending(part ring.Partition) (bool, error) {
	for _, n := range hs.counts.Targets() {
		prefix := hs.kind.Key(n, part, nil)
		if has, err := hasPrefix(hs.objects.store, prefix); has || err != nil {
			return has, err
		}
	}
	return false, nil
}
