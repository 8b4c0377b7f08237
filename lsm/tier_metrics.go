package lsm

import (
	"cmp"

	"kvd/lsm/internal/manifest"
)

// metrics returns the state of tiering (tier.go), with the sizes of the remote SSTables in v.
func (tm *tierManager) metrics(v *version) TierMetrics {
	m := TierMetrics{
		MovedOut: tm.movedOut.Load(), MovedBack: tm.movedBack.Load(),
		Deleted: tm.deleted.Load(), Requests: tm.cache.Requests.Load(),
		Errors: tm.cache.Failures.Load(), FetchedBytes: tm.cache.Fetched.Load(),
		Prefix: manifest.ObjectPrefix(tm.owner.Load()),
	}

	for _, tables := range v.tables {
		for _, t := range tables {
			if t.inStore() {
				m.Tables++
				// t.remote.bytes is the size of the tail file.
				m.LocalBytes += uint64(t.remote.bytes + t.remote.stubBytes.Load())
				m.Bytes += t.meta.Bytes - uint64(t.remote.bytes)
			}
		}
	}

	m.Waiting = int(tm.droppedCount.Load())
	outage := tm.outage.Load()
	if err := cmp.Or(outage, tm.claims.failure.Load(), tm.moveFailure.Load()); err != nil {
		m.Error = (*err).Error()
	}

	tm.db.mu.Lock()
	m.IsAway = tm.isUnavailableLocked() || (outage != nil && m.Tables > 0)
	tm.db.mu.Unlock()
	return m
}
