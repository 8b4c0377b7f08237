package quorum

import (
	"time"

	"kvd/replication/ring"
)

// target is a node that must store the write. It is either the owner itself or that owner's
// fallback replica.
type target struct {
	node, owner ring.NodeID
	state       targetState
	sent        time.Duration
	replaced    bool // a fallback replica has been added for it
	refused     int  // rejections because of a stale partition epoch
	comparison  comparison
	reads       int // witnessReads in flight
}

type targetState uint8

const (
	targetWaiting targetState = iota
	targetHolds
	targetFailed
)

// planWrite assigns a target to each owner: the owner itself if it is reachable, and otherwise,
// with a sloppy quorum, the next reachable fallback replica. It returns the owners without a target
// as unassigned. It appends to targets.
func planWrite(targets []target, owners, fallbacks []ring.NodeID, sloppy bool,
	reachable func(ring.NodeID) bool) (_ []target, unassigned []ring.NodeID) {
	for _, owner := range owners {
		if reachable(owner) {
			targets = append(targets, target{node: owner, owner: owner})
			continue
		}

		assigned := false
		for sloppy && len(fallbacks) > 0 && !assigned {
			next := fallbacks[0]
			fallbacks = fallbacks[1:]
			if reachable(next) {
				targets = append(targets, target{node: next, owner: owner})
				assigned = true
			}
		}

		if !assigned {
			unassigned = append(unassigned, owner)
		}
	}

	return targets, unassigned
}

// heldBy lists the targets with the owners that they represent. With onlyAcked, it lists only those
// that have acknowledged the write.
func heldBy(targets []target, onlyAcked bool) []ring.Held {
	all := make([]ring.Held, 0, 4) // on the stack of the caller
	for i := range targets {
		if t := &targets[i]; !onlyAcked || t.state == targetHolds {
			all = append(all, ring.Held{Node: t.node, Owner: t.owner})
		}
	}
	return all
}
