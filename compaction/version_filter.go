package compaction

import (
	"bytes"
	"errors"
	"fmt"

	"kvd/sstable"
)

// A snapshot at sequence number s sees the newest version of each key up to s. Snapshots thus
// divide the sequence numbers into stripes, and only the newest version in each stripe is visible.
// This example has snapshots at 4 and 7, and no data below the job's target level:
//
//	key k, newest first     kept      reason
//	  PUT 9                 PUT 9     newest version above all snapshots
//	  DEL 8                           shadowed by 9
//	  ------ snapshot 7
//	  DEL 6                 DEL 6     visible to snapshot 7; must hide 3
//	  PUT 5                           shadowed by 6
//	  ------ snapshot 4
//	  PUT 3                 PUT 0     visible to snapshot 4; sequence number is zeroed
//	  PUT 1                           shadowed by 3
//
// If version 3 were a tombstone, it would be dropped, because it is in the oldest stripe and has
// nothing to hide. If a deeper level could contain k, the tombstone would be kept, and a put would
// keep its sequence number. Versions in higher levels are newer and do not affect the decision. All
// versions in the job's own levels are among its inputs.

// decision is the outcome for one input entry.
type decision uint8

const (
	keep     decision = iota
	shadowed          // a newer version in the same snapshot stripe hides this one
	dropped           // a needless tombstone, or deleted by a range tombstone or Env.Obsolete
)

var errOrder = errors.New("compaction input keys out of order")

// versionFilter decides which versions survive a compaction. It receives all input entries in
// sstable.Compare order. Only Env.Obsolete may perform I/O.
//
// Snapshots divide the sequence numbers into stripes. Stripe i holds the numbers above snapshot i-1
// up to and including snapshot i, and the last stripe holds those above all snapshots. A reader
// sees only the newest version of a key in a stripe, which gives these rules:
//
//   - The newest version of each user key in each stripe is kept. The others are shadowed.
//   - A tombstone kept by that rule is dropped if it is in stripe 0, so that no snapshot is older,
//     and no table below the target level can contain its user key. The only versions that it hides
//     are inputs of this job, and they are dropped as shadowed.
//   - A put that meets the same conditions gets sequence number 0. Every reader of the output reads
//     at or after the put: all open snapshots do, as do readers that start later, and earlier
//     readers have pinned the inputs. No older version of the key remains that could be ordered
//     before it. This rule is optional, and is not applied if it would keep a compressed block from
//     being copied unchanged; see run.go. It must not be applied to a reference, an entry whose
//     value is in a value file, because the sequence number identifies that value.
//   - Entries deleted by a range tombstone are dropped. No snapshot is older than these tombstones,
//     so the deleted entries and their older versions are all in stripe 0.
type versionFilter struct {
	snapshots []sstable.Seq // ascending
	below     []runCursor
	deleted   RangeTombstones // those that end after the current key
	unordered bool            // the target is not a sorted run, so any key may have older versions

	obsolete func(sstable.Key) bool // see Env.Obsolete

	user    []byte // copy of the user key of the previous entry
	trailer uint64 // trailer of the previous entry
	started bool
	stripe  int // of the previous entry
}

// runCursor reports whether a sorted run may contain a user key. For ascending keys it takes
// amortized O(1) time.
type runCursor struct {
	tables []*sstable.Meta
}

func (c *runCursor) mayContain(user []byte) bool {
	for len(c.tables) > 0 && bytes.Compare(c.tables[0].Largest.User, user) < 0 {
		c.tables = c.tables[1:]
	}
	return len(c.tables) > 0 && bytes.Compare(c.tables[0].Smallest.User, user) <= 0
}

func makeVersionFilter(snapshots []sstable.Seq, below [][]*sstable.Meta) versionFilter {
	r := versionFilter{snapshots: snapshots}
	for _, run := range below {
		if len(run) > 0 {
			r.below = append(r.below, runCursor{run})
		}
	}
	return r
}

// step returns the decision for the next entry and the trailer with which to write it. newKey
// reports that the user key differs from the previous one. Outputs may be split only there.
func (r *versionFilter) step(k sstable.Key) (trailer uint64, v decision, newKey bool, err error) {
	order := -1 // of the previous user key relative to this one
	if r.started {
		order = bytes.Compare(r.user, k.User)
	}

	stripe := r.stripeOf(k.Seq())
	switch {
	case order > 0 || (order == 0 && k.Trailer > r.trailer):
		prev := sstable.Key{User: r.user, Trailer: r.trailer}
		return 0, 0, false, fmt.Errorf("%w: %v after %v", errOrder, k, prev)

	case order == 0:
		r.trailer = k.Trailer
		if stripe == r.stripe {
			return 0, shadowed, false, nil
		}
		r.stripe = stripe

	default:
		r.user = append(r.user[:0], k.User...)
		r.trailer = k.Trailer
		r.stripe = stripe
		r.started = true
		newKey = true
	}

	// The entry is the newest version of its key in its stripe.
	rangeDeletedUpTo := r.deleted.Over(k.User)
	isInDeletedRange := rangeDeletedUpTo > 0
	if isInDeletedRange && k.Seq() <= rangeDeletedUpTo {
		return 0, dropped, newKey, nil
	}
	if r.obsolete != nil && r.obsolete(k) {
		return 0, dropped, newKey, nil
	}
	if stripe > 0 || r.mayBeBelow(k.User) {
		return k.Trailer, keep, newKey, nil
	}

	// No older version of the key remains, so a tombstone has nothing to hide, and a put needs no
	// sequence number. The exceptions are a reference, whose number identifies its value, and a put
	// within a range tombstone, whose number shows that it is newer.
	if k.Kind() == sstable.KindDelete {
		return 0, dropped, newKey, nil
	}
	if k.Kind() == sstable.KindReference || isInDeletedRange {
		return k.Trailer, keep, newKey, nil
	}
	return uint64(k.Kind()), keep, newKey, nil // a trailer with sequence number 0
}

// stripeOf returns how many snapshots are older than s.
func (r *versionFilter) stripeOf(s sstable.Seq) int {
	i, j := 0, len(r.snapshots)
	for i < j {
		h := int(uint(i+j) >> 1)
		if r.snapshots[h] < s {
			i = h + 1
		} else {
			j = h
		}
	}
	return i
}

// mayBeBelow reports whether a table outside the job may hold an older version of user.
func (r *versionFilter) mayBeBelow(user []byte) bool {
	for i := range r.below {
		if r.below[i].mayContain(user) {
			return true
		}
	}
	return r.unordered
}
