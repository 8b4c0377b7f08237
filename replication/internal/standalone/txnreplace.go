package standalone

// A script, or a batch of commands on a hot key, may read and rewrite one value many times. The
// transaction keeps and commits only the last of those values. Txn.writes lists its writes in
// order, and those from the index Txn.step on belong to the current step; see txn.go.

const (
	// minReplacedBytes is the size from which dropping a value is worth the search for it.
	minReplacedBytes = 128
	// maxDroppedBytes limits the replaced values. They do not count toward MaxTxnBytes, which would
	// otherwise no longer limit the time for which a transaction holds the lock.
	maxDroppedBytes = maxTxnBytes
)

// replace overwrites an earlier put of the same key in the current step (see Txn.Step) with w, and
// reports whether it has done so. A put of an earlier step must remain until this step has
// succeeded, so replace only notes it in w.replaces, and dropReplaced discards it later.
func (t *Txn) replace(w *txnWrite) bool {
	if !t.hasRead || len(w.Value) < minReplacedBytes || t.dropped > maxDroppedBytes {
		return false
	}

	// Keep a deletion, whose version is 0, and a put whose version the caller wants to learn.
	i := t.indexOf(w.key)
	if i < 0 || t.writes[i].Version == 0 || len(t.writes[i].reports) > 0 {
		return false
	}
	if i < t.step {
		w.replaces = i + 1
		return false
	}

	old := &t.writes[i]
	t.countDropped(old, w)
	t.size -= old.size()
	old.storedState = w.storedState
	return true
}

// dropReplaced discards the puts that those of the current step have replaced.
func (t *Txn) dropReplaced() {
	for i := t.step; i < len(t.writes); i++ {
		w := &t.writes[i]
		if w.replaces == 0 {
			continue
		}
		old := &t.writes[w.replaces-1]
		w.oldExpires = old.oldExpires
		t.countDropped(old, w)
		t.size -= len(old.Value)
		old.Value = nil
		old.isReplaced = true
	}
}

// countDropped counts the value of old, unless w has it in the same memory. Such a value has been
// changed in place or not at all, which takes no time in proportion to its size.
func (t *Txn) countDropped(old, w *txnWrite) {
	if len(old.Value) > 0 && &old.Value[0] != &w.Value[0] {
		t.dropped += len(old.Value)
	}
}
