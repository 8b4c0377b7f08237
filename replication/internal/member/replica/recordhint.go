package replica

import (
	"kvd/lsm"
	"kvd/replication/ring"
)

// A record hint notes that an acceptor has missed the Paxos record of a key. Only owners store
// them, and the record is delivered as a copy, not as a vote; see cas.AcceptorState.Copy. No
// guarantee depends on such a hint: it only spares anti-entropy the scan of a partition. It
// therefore delays neither purges nor moves, and is dropped when either node ceases to be an owner.
//
// These hints have a prefix of their own, because an ordinary hint is delivered as a plain write,
// which a linearizable bucket refuses.

// HintKind is the first byte of the storage key of a hint.
type HintKind byte

const (
	ObjectHints HintKind = HintPrefix
	RecordHints HintKind = RecordHintPrefix
)

// HintKinds lists all kinds of hints.
var HintKinds = [...]HintKind{ObjectHints, RecordHints}

// Key returns the storage key of a hint.
func (k HintKind) Key(node uint32, part ring.Partition, key []byte) []byte {
	name := AppendHintKey(nil, node, part, key)
	name[0] = byte(k)
	return name
}

// NewWork returns a WorkHint, WorkHintScan or WorkHintDone for the hints of a target.
// Work has no field for the kind of hint, so a non-nil Work.Copies marks work on record hints.
func (k HintKind) NewWork(kind WorkKind, target uint32) *Work {
	w := &Work{Kind: kind, Target: target}
	if k == RecordHints {
		w.Copies = new(RecordTransfer)
	}
	return w
}

// HintKindOf returns the kind of hints that w concerns.
func HintKindOf(w *Work) HintKind {
	if w.Copies != nil {
		return RecordHints
	}
	return ObjectHints
}

// Counts returns the counts of the pending hints of this kind.
func (k HintKind) Counts(r *Replica) *HintCounts { return &r.hintsOf(k).counts }

func (r *Replica) hintsOf(k HintKind) *hintStore {
	if k == RecordHints {
		return &r.recordHints
	}
	return &r.hints
}

// PendingHints returns the number of hints of all kinds for one target.
func PendingHints(r *Replica, target uint32) int {
	return r.hints.counts.Of(target) + r.recordHints.counts.Of(target)
}

// storeRecordHints stores a hint for w.Target and each of w.Entries.
func (hs *hintStore) storeRecordHints(w *Work) error {
	err := hs.objects.checkSpaceForRepair()
	var b lsm.Batch
	for i := 0; i < len(w.Entries) && err == nil; i++ {
		b.Reset()
		err = hs.storeRecordHint(&b, w.Target, &w.Entries[i])
	}
	return err
}

func (hs *hintStore) storeRecordHint(b *lsm.Batch, target uint32, e *Entry) error {
	p := hs.objects.lock(e.Part)
	defer p.mu.Unlock()
	added, err := hs.stageKey(b, e.Part, e.Key, hs.targetsFor(e.Part, target), nil)
	if len(added) == 0 {
		return err
	}
	if err = hs.objects.store.Apply(b); IsVisible(err) {
		hs.counts.Add(added, 1)
	}
	return err
}
