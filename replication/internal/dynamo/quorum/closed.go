package quorum

import (
	"maps"
	"slices"
	"time"

	"kvd/replication/ring"
)

// A bucket is closed while its rule changes, and its tombstones may then be purged without a grace
// period; see topology.bucketOp. New partition epochs stop the messages that are in transit. But a
// write that still waits for a replica would send its value again in the new epoch, and so could
// bring back a key that has been deleted since. Such a write sends nothing more.

// closings records when this shard has last seen each bucket closed.
type closings struct {
	at     map[string]time.Duration
	latest time.Duration
}

// closingLifetime is far longer than any write lasts.
const closingLifetime = time.Hour

// RulesChanged implements env.Mode.
func (qm *Mode) RulesChanged() {
	c := &qm.closings
	now := qm.env.Now.Since
	maps.DeleteFunc(c.at, func(_ string, at time.Duration) bool { return now > at+closingLifetime })
	for _, bucket := range qm.env.Topology.Closed() {
		if c.at == nil {
			c.at = make(map[string]time.Duration)
		}
		c.at[bucket] = now
		c.latest = now
	}
}

// predatesClosing reports whether the bucket of one of the keys was closed after the write began.
func (p *putOp) predatesClosing() bool {
	c := &p.mode.closings
	if p.began >= c.latest {
		return false
	}
	wasClosed := func(key []byte) bool { return p.began < c.at[string(ring.BucketOf(key))] }
	return wasClosed(p.op.Key) ||
		slices.ContainsFunc(p.others, func(o otherWrite) bool { return wasClosed(o.Key) })
}
