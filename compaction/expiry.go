package compaction

import (
	"math"
	"time"

	"kvd/sstable"
)

// Expired entries are garbage, which can pay for the rewrite of their table; see garbage.go. A
// table records only a few expiry times ([sstable.Expiry]), so its garbage is taken to grow in
// three steps: when a tenth of its data has expired, when a quarter has, and when its last expiring
// entry has. The first two steps are delayed by a grace period, because a table whose entries have
// all expired can be dropped without a rewrite.

const (
	// expiryGrace is how long the rewrite of a table waits for its remaining entries to expire. The
	// entries of one table are often written, and therefore expire, within seconds.
	expiryGrace = int64(time.Minute)
	// A remote table, whose data is in an object store, waits remoteGraceFactor times as long as
	// its first quarter took to expire. If the rest follows at a similar rate, the table is dropped
	// without a download.
	remoteGraceFactor = 8
)

// expiryStep is a time from which the given bytes of a table count as garbage, because they have
// expired.
type expiryStep struct {
	at    int64 // 0 for never
	bytes uint64
}

// expirySteps returns how the garbage of m grows as its entries expire.
func expirySteps(m *sstable.Meta) [3]expiryStep {
	e := m.Expiry
	grace := expiryGrace
	if m.IsRemote() && e.Quarter != 0 {
		// The second argument of min keeps the product from overflowing.
		grace = max(grace, remoteGraceFactor*min(e.Quarter-e.First, e.Last/remoteGraceFactor))
	}

	// A step is delayed by the grace period, but not beyond the expiry of the last entry.
	after := func(at int64) int64 {
		if at == 0 {
			return 0
		}
		return at + min(grace, e.Last-at)
	}

	return [3]expiryStep{
		{after(e.Tenth), m.Bytes/10 + 1},
		{after(e.Quarter), m.Bytes/4 + 1},
		{e.Last, scale(m.Bytes, m.ExpiringBytes, m.RawBytes)},
	}
}

// expiredBytes returns a lower bound for the bytes of m that have expired for all readers, that is,
// by the time o.Expired.
func (o *Limits) expiredBytes(m *sstable.Meta) (bytes uint64) {
	if !o.hasExpired(m) {
		return 0
	}
	for _, step := range expirySteps(m) {
		if step.at != 0 && step.at <= o.Expired {
			bytes = max(bytes, step.bytes)
		}
	}
	return bytes
}

// nextExpiry returns the first expiryStep of any table after o.Expired, or math.MaxInt64.
func (o *Limits) nextExpiry(l *Levels) int64 {
	next := int64(math.MaxInt64)
	if o == nil || o.Expired == 0 {
		return next
	}

	for _, tables := range l {
		for _, m := range tables {
			if m.Expiry.Last <= o.Expired {
				continue
			}
			for _, step := range expirySteps(m) {
				if step.at > o.Expired {
					next = min(next, step.at)
				}
			}
		}
	}

	return next
}

// NextExpiry returns the value of Limits.Expired at which the tree next gains garbage without a
// write, if there is one. Call it after PickDrop has found no job, because that search
// computes the result.
func (p *Picker) NextExpiry() (at int64, ok bool) {
	return p.noDrop.until, p.noDrop.until != 0 && p.noDrop.until != math.MaxInt64
}

// hasExpired reports whether m has an entry that has expired for all readers.
func (o *Limits) hasExpired(m *sstable.Meta) bool {
	return o != nil && m.Expiry.HasBegun(o.Expired)
}

// isFullyExpired reports whether a compaction would drop every entry of m: all have expired, they
// hide no older versions, and no transaction needs them to detect a conflict.
func (o *Limits) isFullyExpired(l *Levels, level int, m *sstable.Meta) bool {
	// An entry with the empty key may add nothing to RawBytes.
	allExpire := m.ExpiringBytes == m.RawBytes && len(m.Smallest.User) > 0
	return allExpire && o.hasExpired(m) && m.Expiry.Last <= o.Expired &&
		!l.overlapsBelow(level, m) && !o.snapshotBetween(0, m.MaxSeq)
}
