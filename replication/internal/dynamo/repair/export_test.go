package repair

import (
	"time"

	"kvd/replication/ring"
)

// NextRequest returns when a stream sends its next request, or 0 if it has sent it.
func NextRequest(p *pullOp) time.Duration { return p.requestAt }

// Backoffs returns the state of the repair backoff for each peer.
func Backoffs(s *Services) map[ring.NodeID]*repairBackoff { return s.Backoff.of }

// NextRetarget points to the time at which hint retargeting runs next.
func NextRetarget(s *Services) *time.Duration { return &s.Handoff.nextRetarget }

// Pull starts a stream of the ordinary objects of a partition.
func (st *Streams) Pull(peer ring.NodeID, part ring.Partition, ended func(hasAll bool)) *pullOp {
	return st.start(transfer{peer: peer, part: part}, func(o outcome) { ended(o.hasAll) })
}
