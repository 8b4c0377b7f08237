package repair

import (
	"time"

	"kvd/replication/ring"
)

// Internals exposes state of the subsystems to the simulator tests of package replication.
type Internals struct {
	Unbuilt  []ring.Partition // partitions whose Merkle tree is not built yet
	Awaited  map[ring.Partition][]ring.NodeID
	PeerKeys map[ring.Partition]int
	Backoffs map[ring.NodeID]*repairBackoff
	// When anti-entropy, tombstone garbage collection and hint retargeting run next.
	NextSync, NextGC, NextRetarget *time.Duration
}

// Inspect returns the current state of s.
func Inspect(s *Services) Internals {
	return Internals{s.AntiEntropy.unbuilt, s.CatchUp.awaited, s.CatchUp.peerKeys, s.Backoff.of,
		&s.AntiEntropy.next, &s.TombstoneGC.next, &s.Handoff.nextRetarget}
}

// NextRequest returns when a stream sends its next request, or 0 if it has sent it.
func NextRequest(p *pullOp) time.Duration { return p.askAt }
