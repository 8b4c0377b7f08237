package bench

import (
	"bytes"
	"fmt"
)

// This file verifies scans against the Ledger, which records the acknowledged writes. Its terms:
//
//   - A loaded key is one of the data set that is written before a workload. Its slot is its index
//     in key order. For the other layers of keys, see Number.
//   - The floor of a key is the lowest version that a read may return, or 0 if the key may be
//     missing; see Ledger.floor.
//
// A scan is verified against the current floors, because taking them at its start would require a
// copy of the ledger per scan. This is correct because no workload both scans and writes loaded
// keys, so the floors do not change (TestNoWorkloadScansWhatItUpdates).

// beginScan resets the state of a scan, which starts at the key w.key, whose number is w.op.number.
// During the scan, w.seen counts the pairs. An ordered scan keeps the previous key in w.last, and
// the slot of the next loaded key that it expects in w.due. An unordered scan instead adds the
// hashes of its slots to w.sum; see checkComplete.
func (w *worker) beginScan() {
	w.seen = 0
	w.last = w.last[:0]
	w.interrupted = false
	w.scanErr = nil
	w.due = firstSlotFrom(w.op.number)
	w.sum = 0
}

// firstSlotFrom is the slot of the first loaded key at or after n.
func firstSlotFrom(n Number) uint64 {
	if n.layer() == layerLoaded {
		return n.Slot()
	}
	return n.Slot() + 1
}

// checkPair verifies one pair of a scan: its order, its value, and that no acknowledged key was
// skipped since the previous pair. It ignores keys outside the key space.
func (w *worker) checkPair(key, value []byte) error {
	n, ok := w.run.space.Parse(key)
	if !ok {
		return nil
	}
	if bytes.Compare(key, w.key) < 0 || bytes.Compare(key, w.last) <= 0 {
		return &ValueError{n, fmt.Sprintf("out of order in a scan: after %q", w.last)}
	}

	floor := uint64(0)
	if n.layer() == layerLoaded {
		floor = w.run.spec.Ledger.floor(n.Slot())
	}

	if !w.run.spec.Unordered {
		if err := w.checkSkipped(firstSlotFrom(n), "a scan skipped it"); err != nil {
			return err
		}
		w.last = append(w.last[:0], key...)
		w.due = n.Slot() + 1
	} else if floor != 0 {
		w.sum += mix(n.Slot())
	}
	return w.checkVersion(n, floor, value)
}

// checkScan verifies the number of pairs of a finished scan. If the scan returned fewer than its
// limit, no acknowledged key may follow the last pair.
func (w *worker) checkScan() error {
	count := w.op.count // the limit of the scan; negative if there is none
	switch {
	case w.scanErr != nil || w.interrupted:
		return w.scanErr
	case w.seen != w.outcome.entries || (count >= 0 && w.seen > count):
		return &ValueError{w.op.number, fmt.Sprintf(
			"miscounted: a scan with limit %d returned %d pairs but reported %d",
			count, w.seen, w.outcome.entries)}
	case w.seen == count:
		return nil
	case w.run.spec.Unordered:
		return w.checkComplete()
	}
	return w.checkSkipped(w.run.spec.Keys, "a scan ended before it")
}

// checkComplete verifies that an unordered scan has visited each key that must exist exactly once.
// Comparing sums of hashes needs no memory per key.
func (w *worker) checkComplete() error {
	want := uint64(0)
	for i := w.due; i < w.run.spec.Keys; i++ {
		if w.run.spec.Ledger.floor(i) != 0 {
			want += mix(i)
		}
	}
	if w.sum != want {
		return &ValueError{w.op.number, "lost: a scan from this key omitted or repeated a key"}
	}
	return nil
}

// checkSkipped returns an error if any loaded key in the slots [w.due, end) must exist.
func (w *worker) checkSkipped(end uint64, how string) error {
	for i := w.due; i < end; i++ {
		if w.run.spec.Ledger.floor(i) != 0 {
			return &ValueError{w.run.space.Loaded(i), "lost: " + how}
		}
	}
	return nil
}
