package replica

import (
	"encoding/binary"
	"errors"
	"slices"

	"kvd/lsm"
)

// The journal numbers its entries with positions, and a watcher of the change feed remembers the
// last position that it has passed. A crash loses the latest entries, so each run of a node begins
// at a base far above the last stored position; see journal.go. The positions in between are a
// jump. The jumps are stored in order to detect a disk that has been reverted to a snapshot.
//
// A watcher receives only positions that are durable, and a jump begins after the last stored
// position. A crash therefore never leaves a watcher within a jump. A watcher that is there has
// seen writes that the store no longer has, so the disk has been reverted. For example, a watcher
// is at 150 when the disk is reverted to a snapshot that ends at 100. The next run jumps from 100,
// and its jump contains 150.
//
// The jumps are kept when entries are deleted, so that trimming does not hide a revert.
//
//	'm' 'k'   ( from u64 | to u64 )*

// JournalJumpsKey is the storage key of the jumps of the journal.
var JournalJumpsKey = []byte{MetaPrefix, 'k'}

const (
	maxJumps  = 1024
	jumpBytes = 16
)

// jump is the positions between the last one that earlier runs have stored (from) and the base of a
// run (to). It excludes both. A watcher can be at the base, because the first entry of a run can
// directly follow it, and a watcher that has yet to pass an entry is at the position before it.
type jump struct{ from, to uint64 }

// jumps are in ascending order.
type jumps []jump

// loadJumps returns the stored jumps. A corrupt record counts as missing, so that it does not keep
// the node from starting.
func loadJumps(store Store) (jumps, error) {
	b, err := store.Get(nil, JournalJumpsKey)
	if errors.Is(err, lsm.ErrNotFound) || isJournalCorrupt(err) {
		return nil, nil
	}
	return decodeJumps(b), err
}

func decodeJumps(b []byte) (all jumps) {
	for ; len(b) >= jumpBytes; b = b[jumpBytes:] {
		all = append(all, jump{binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:])})
	}
	return all
}

func (js jumps) encode() (b []byte) {
	for _, j := range js {
		b = binary.BigEndian.AppendUint64(b, j.from)
		b = binary.BigEndian.AppendUint64(b, j.to)
	}
	return b
}

// with adds a jump. At the limit it merges the two oldest, because a false report of a revert is
// safer than a missing one.
func (js jumps) with(next jump) jumps {
	if len(js) < maxJumps {
		return slices.Concat(js, jumps{next})
	}
	return slices.Concat(jumps{{js[0].from, js[1].to}}, js[2:], jumps{next})
}

func (js jumps) contain(position uint64) bool {
	return slices.ContainsFunc(js, func(j jump) bool {
		return j.from < position && position < j.to
	})
}
