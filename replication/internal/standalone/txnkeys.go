package standalone

import (
	"bytes"
	"errors"

	"kvd/lsm/kv"
	"kvd/replication/internal/member/replica"
	"kvd/replication/localtxn"
)

// Keys calls visit with the keys that have a prefix, in no particular order, until it returns
// false. It is available only in a read-write transaction. Other writes wait meanwhile, so the step
// fails if the keys and their values exceed MaxTxnBytes.
func (t *Txn) Keys(prefix []byte, visit func(key []byte) bool) {
	switch {
	case t.noWait:
		t.Fail(localtxn.ErrWouldBlock)
	case !t.ordered: // only a read-write transaction is ordered
		t.Fail(errors.New("keys cannot be listed in a read-only transaction"))
	}

	// With uncached keys, this attempt will be discarded and repeated; see Store.Update.
	if t.err != nil || len(t.uncached) > 0 {
		return
	}

	// First list the keys that the transaction has put, and then the stored keys that it has not
	// written.
	for i := range t.writes {
		w := &t.writes[i]
		isListed := w.Version > 0 && bytes.HasPrefix(w.key, prefix) && t.indexOf(w.key) == i
		if isListed && !visit(w.key) {
			return
		}
	}

	t.readUnsynced = true // an absent key may be a deletion that is not durable yet
	it := t.s.IterAt(prefix, replica.PrefixEnd(prefix), t.now)
	for size := 0; t.checkTime() && it.Next(); {
		size += len(it.Key()) + it.ValueBytes()
		if size > maxTxnBytes {
			t.Fail(&kv.BatchSizeError{Bytes: size})
			break
		}
		if t.indexOf(it.Key()) < 0 && !visit(it.Key()) {
			break
		}
	}
	t.Fail(it.Close())
}
