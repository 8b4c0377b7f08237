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

// StoreRecordHints returns the job that stores a hint for the target and each of the keys.
func StoreRecordHints(target uint32, keys []Entry) *Work {
	return newJob(JobStoreRecordHints, func(r *Replica, _ *Work) error {
		err := r.objects.checkSpaceForRepair()
		var b lsm.Batch
		for i := 0; i < len(keys) && err == nil; i++ {
			b.Reset()
			err = r.recordHints.storeRecordHint(&b, target, &keys[i])
		}
		return err
	}, nil)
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
