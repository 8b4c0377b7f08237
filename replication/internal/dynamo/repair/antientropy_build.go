package repair

import (
	"errors"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// Merkle trees are stored in the database, and every write updates them. A tree that is missing,
// for example after a salvage of the database, is built by reading its whole partition. This file
// schedules those builds. The node takes no part in anti-entropy meanwhile.

const (
	// treesPerBuild is the number of trees that one Work builds. They are built a few at a time, so
	// that reading all data after a start does not delay requests.
	treesPerBuild = 64

	// A build that has failed is repeated after one of these pauses. Unlike corruption, an outage
	// of the object store ends by itself.
	corruptRetry     = time.Minute
	objectStoreRetry = 10 * time.Second
)

// IsBuilding reports whether the Merkle trees of some partitions have yet to be built.
func (ae *AntiEntropy) IsBuilding() bool { return len(ae.unbuilt) > 0 }

// retryCorruptTrees queues the builds that have failed again, once their pause has ended.
func (ae *AntiEntropy) retryCorruptTrees() {
	if len(ae.corrupt) > 0 && !ae.isBuilding && ae.env.Now.Since >= ae.retryAt {
		ae.retryAt = ae.env.Now.Since + corruptRetry
		ae.unbuilt = append(ae.unbuilt, ae.corrupt...)
		ae.corrupt = nil
	}
}

// buildNext starts to build the first trees of unbuilt.
func (ae *AntiEntropy) buildNext() {
	ae.isBuilding = true
	parts := slices.Clone(ae.unbuilt[:min(len(ae.unbuilt), treesPerBuild)])
	ae.env.Do(replica.BuildTrees(parts, func(err error) { ae.buildDone(parts, err) }))
}

// buildDone handles the result of buildNext, and continues with the next trees.
func (ae *AntiEntropy) buildDone(parts []ring.Partition, err error) {
	if err != nil { // probably corruption
		for _, part := range parts {
			if t, _ := ae.env.Replica.Tree(part); t == nil {
				ae.corrupt = append(ae.corrupt, part)
			}
		}
	}
	if errors.Is(err, lsm.ErrTierAway) {
		ae.retryAt = min(ae.retryAt, ae.env.Now.Since+objectStoreRetry)
	}

	ae.unbuilt = ae.unbuilt[len(parts):]
	if len(ae.unbuilt) == 0 {
		ae.isBuilding = false
		ae.next = ae.env.Now.Since + ae.env.Jitter(ae.env.Config.SyncInterval)
		return
	}
	ae.buildNext()
}
