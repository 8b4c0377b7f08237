package feed

import (
	"slices"

	"kvd/replication/ring"
)

// A page has a gap if its journal no longer has the entries after the requested position. That
// normally causes a reset, after which the program receives all keys again. There is one exception.
//
// A watcher that begins while a member is down has no position in that member's journal, and later
// finds a gap there. It is then enough to scan the member's partitions again, without a reset. That
// scan recovers everything in the gap except the deletions whose tombstones were purged. A purge
// needs the tombstone on all owners, so the journals of the other owners have those deletions.

// needsReset reports whether a page has a gap that only a reset can repair.
func (r *Round) needsReset(p Page) bool {
	if !p.IsGap {
		return false
	}

	j := r.cursor.find(p.Node)
	// In the exceptional case, the cursor knows no disk of the member, which has thus never
	// responded, and a scan has missed some of its partitions (j.missed); see the type journal in
	// cursor.go.
	if j == nil || j.Disk != 0 || j.missed.IsEmpty() {
		return true // not the exception: the member was not down since the watcher began
	}

	// A marker in another journal may refer to the skipped entries, as the source of a move. To
	// rule that out, every member must have sent its journal up to the end, and without a marker.
	mayHaveMarker := func(p Page) bool {
		// A page that ends (End) before its journal does (Head) omits entries.
		return p.Layout != r.layout.ID || p.End != p.Head ||
			slices.ContainsFunc(p.Entries, func(e Entry) bool { return e.IsMarker() })
	}
	if len(r.pages) < len(r.layout.members) ||
		slices.ContainsFunc(r.response.Pages, mayHaveMarker) {
		return true
	}

	// The other journals have the purged deletions only if their disks are intact and no partition
	// is moving.
	disks := compareDisks(&r.cursor, r.response)
	return disks.withMajority(r.layout, diskIntact) != allPartitions() ||
		slices.ContainsFunc(r.layout.parts[:], func(x replicas) bool { return !x.isAtRest })
}

// skipGaps handles the gaps that need no reset. It marks the partitions of each such member as
// unconfirmed, so that they are scanned again; see the package comment.
func (r *Round) skipGaps() {
	for _, p := range r.response.Pages {
		for part := ring.Partition(0); p.IsGap && part < ring.Partitions; part++ {
			if slices.Contains(r.layout.parts[part].owners, p.Node) {
				r.cursor.unconfirmed.Add(part)
				r.cursor.find(p.Node).missed.Add(part)
			}
		}
	}
}
