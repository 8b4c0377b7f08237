package topology

import (
	"fmt"
	"strings"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// Members tell each other the state and the free space of their disks, as part of their reports
// (see rebalance_report.go). This file produces that part, and uses it to refuse a membership
// change whose data would not fit.

// diskReport is the part of a report that describes the member's disk. Its encoding is:
//
//	free << 3 | state
//
// It is sent in the field ID of the report's message, in the bits below protocolShift.
type diskReport struct {
	state replica.DiskState
	free  int64 // bytes that moves may add; 0 if the state is DiskUnknown
}

const (
	diskStateBits   = 3
	maxReportedFree = 1<<(protocolShift-diskStateBits) - 1
)

func (d diskReport) encode() uint64 {
	return uint64(min(d.free, maxReportedFree))<<diskStateBits | uint64(d.state)
}

func decodeDiskReport(id uint64) diskReport {
	return diskReport{replica.DiskState(id % (1 << diskStateBits)), int64(id >> diskStateBits)}
}

// isImpaired reports whether the disk is low on space, full or stalled. Peers rely on such a report
// only briefly, so it is repeated every env.DiskReportInterval.
func (d diskReport) isImpaired() bool { return d.state >= replica.DiskLow }

// hasDriftedFrom reports whether the free space has changed enough to be worth a report to all
// members.
func (d diskReport) hasDriftedFrom(sent diskReport) bool {
	return max(d.free-sent.free, sent.free-d.free) > sent.free/16
}

// diskCheckInterval is the shortest time between two checks of the disk. An idle node checks it
// only when it gossips.
const diskCheckInterval = 100 * time.Millisecond

// diskReporter checks this node's disk, and tells all members when it has changed.
type diskReporter struct {
	env     *env.Env
	reports *Reports

	nextCheck  time.Duration
	nextReport time.Duration // earliest time of a report with an unchanged state
}

func (dr *diskReporter) tick() {
	e := dr.env
	sent := &dr.reports.own.space
	if e.Now.Since < dr.nextCheck {
		return
	}

	dr.nextCheck = e.Now.Since + diskCheckInterval
	free := replica.SpaceForRepair(e.Replica.CheckDisk())
	current := diskReport{e.Replica.DiskState(), max(free, 0)}
	isDue := e.Now.Since >= dr.nextReport && (current.isImpaired() || current.hasDriftedFrom(*sent))
	if current.state == sent.state && !isDue {
		return
	}

	*sent = current
	dr.nextReport = e.Now.Since + env.DiskReportInterval
	for _, m := range e.Place.Members {
		if e.Reachable(m.ID) { // the others receive a report when they connect
			dr.reports.Send(m.ID)
		}
	}
}

func (dr *diskReporter) nextWake() time.Duration {
	if !dr.reports.own.space.isImpaired() {
		return env.Never
	}
	return dr.nextCheck
}

// freeSpaceOf returns how many bytes moves may add to a member. That is unknown for a member with
// an object store, which takes the data that its disk cannot hold. It is also unknown if the
// member's report came on an earlier connection (isPast), because the disk may have changed since.
func (rs *Reports) freeSpaceOf(id ring.NodeID) (free int64, isKnown bool) {
	r := rs.reportOf(id)
	if r == nil || r.isPast || r.flags&reportsTier != 0 {
		return 0, false
	}
	return r.space.free, r.space.state != replica.DiskUnknown && r.space.state < replica.DiskStalled
}

// checkFreeSpace refuses a change whose moves do not fit on the members that receive them. It never
// refuses to remove a dead member: the moves then restore as many replicas as fit.
func (tm *Manager) checkFreeSpace(change ring.Change) error {
	e := tm.env
	movesData := false
	switch change.Do {
	case ring.Remove, ring.Drain, ring.Replace, ring.Replicas:
		movesData = true
	case ring.Set:
		movesData = change.Weight != 0 || change.Zone != nil
	}

	// The size of a partition is estimated from the local data.
	canEstimate := len(e.Place.Owned(e.Self)) > 0 && !e.Replica.HasRemoteTables()
	if !movesData || change.Dead || !canEstimate {
		return nil
	}

	next, err := e.Topology.With(change)
	if err != nil {
		return nil // the proposal reports it, from the latest topology
	}

	size := tm.rebalancer.partitionBytes()
	plan := ring.PlanOf(e.Topology, next, func(ring.Partition) int64 { return size })
	var short []string
	for _, m := range next.Members {
		needed := plan.Nodes[m.ID].BytesIn - plan.Nodes[m.ID].BytesOut
		if free, isKnown := tm.reports.freeSpaceOf(m.ID); isKnown && needed > free {
			short = append(short, fmt.Sprintf("%s needs about %.1f MB and has %.1f MB available",
				m.ID, float64(needed)/1e6, float64(free)/1e6))
		}
	}

	if len(short) == 0 {
		return nil
	}
	return &ring.ChangeError{Reason: "the data does not fit: " + strings.Join(short, ", ") +
		"; first add a node, enlarge these disks, or delete data and run kvd compact on every node"}
}
