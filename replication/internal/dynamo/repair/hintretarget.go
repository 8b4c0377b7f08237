package repair

import (
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// A hint records that a node, its target, has missed a write; see [Handoff]. When the target no
// longer owns the partition, the hint is retargeted: replaced by one for each current owner. All of
// them are needed, because a hint does not record which node has replaced its target. If it went
// only to an owner that already has the write, the write would have one replica too few.

// retargetRetry is the delay after a storage error.
const retargetRetry = time.Second

// initRetarget schedules all partitions, because the node may have stopped between a topology
// change and the retargeting of its hints.
func (hh *Handoff) initRetarget() {
	hasHints := func(k replica.HintKind) bool { return k.Counts(hh.env.Replica).Total() > 0 }
	if !slices.ContainsFunc(replica.HintKinds[:], hasHints) {
		return
	}
	for part := range ring.Partition(ring.Partitions) {
		hh.toRetarget = append(hh.toRetarget, part)
	}
}

// tickRetarget retargets the hints of partitions whose owners have changed.
func (hh *Handoff) tickRetarget() {
	if len(hh.toRetarget) == 0 || hh.env.Now.Since < hh.nextRetarget {
		return
	}
	hh.nextRetarget = env.Never // until the job has ended
	parts := hh.toRetarget
	hh.toRetarget = nil
	hh.env.Do(replica.RetargetHints(parts, func(err error) {
		hh.nextRetarget = 0
		if err != nil {
			hh.nextRetarget = hh.env.Now.Since + retargetRetry
			hh.toRetarget = append(hh.toRetarget, parts...)
		}
	}))
}
