package bench

import (
	"fmt"
	"sync/atomic"
)

// Ledger records the last issued and the last acknowledged version of each loaded key, so that
// reads can be verified. Consecutive runs on a store share one Ledger, and the workers of a run use
// it concurrently. It takes 8 bytes per key.
//
// A version is epoch<<32 | count. Each process must use a greater epoch than the previous one (Unix
// seconds suffice), so that values of an earlier process compare as older. A key must have only one
// writer at a time.
//
// Keys that an earlier process wrote are unknown to the Ledger until Loaded finds them. From then
// on, a missing loaded key is reported as lost.
type Ledger struct {
	epoch  uint64 // changes only between runs, before the first version is issued
	loaded bool   // changes only between runs; all loaded keys are assumed to exist

	issued, acked []atomic.Uint32 // count of the last such version, by key; 0 = none
}

// NewLedger makes a ledger for the given number of loaded keys.
func NewLedger(keys uint64, epoch uint32) *Ledger {
	return &Ledger{
		epoch:  uint64(epoch) << 32,
		issued: make([]atomic.Uint32, keys),
		acked:  make([]atomic.Uint32, keys),
	}
}

// begin issues the version for the next write of key i. Here and below, i is the index of a loaded
// key (Number.Slot).
func (l *Ledger) begin(i uint64) uint64 { return l.epoch | uint64(l.issued[i].Add(1)) }

// acknowledge notes that the write of that version succeeded.
func (l *Ledger) acknowledge(i, version uint64) { l.acked[i].Store(uint32(version)) }

// anyVersion is the floor (see Ledger.floor) of a key that must exist but whose version is unknown.
// Versions start at 1, including those written without a Ledger.
const anyVersion = 1

// present records that the loaded keys exist; newest is the highest version that Loaded saw. If the
// previous process started within the same second, it used the same epoch, so the Ledger advances
// its own.
func (l *Ledger) present(newest uint64) {
	if !l.loaded && newest >= l.epoch && !l.used() {
		l.epoch = (newest>>32 + 1) << 32
	}
	l.loaded = true
}

// used reports whether any version has been issued.
func (l *Ledger) used() bool {
	for i := range l.issued {
		if l.issued[i].Load() != 0 {
			return true
		}
	}
	return false
}

// floor returns the lowest version of key i that a read starting now may return, or 0 if the key
// may be missing.
func (l *Ledger) floor(i uint64) uint64 {
	if count := l.acked[i].Load(); count != 0 {
		return l.epoch | uint64(count)
	}
	if l.loaded {
		return anyVersion
	}
	return 0
}

// check verifies the version that a read returned. The caller took floor before the read began.
func (l *Ledger) check(n Number, floor, version uint64) error {
	if version < floor {
		return &ValueError{n, fmt.Sprintf("stale: read version %x after %x was acknowledged",
			version, floor)}
	}
	if top := l.epoch | uint64(l.issued[n.Slot()].Load()); version > top {
		return &ValueError{n, fmt.Sprintf("invented: read version %x, but the last written is %x",
			version, top)}
	}
	return nil
}
