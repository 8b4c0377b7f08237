package repair

import (
	"time"

	"kvd/replication/ring"
)

// Internals exposes state of the subsystems to the tests of other packages.
type Internals struct {
	Unbuilt  []ring.Partition                 // partitions whose Merkle tree is not built yet
	Awaited  map[ring.Partition][]ring.NodeID // see CatchUp.awaited
	PeerKeys map[ring.Partition]int           // see CatchUp.peerKeys
	// When anti-entropy and tombstone garbage collection run next.
	NextSync, NextGC *time.Duration
}

// Inspect returns the current state of s.
func Inspect(s *Services) Internals {
	return Internals{s.AntiEntropy.unbuilt, s.CatchUp.awaited, s.CatchUp.peerKeys,
		&s.AntiEntropy.next, &s.TombstoneGC.next}
}
