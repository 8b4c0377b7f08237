package disk

import "kvd/compaction"

// This file slows writes down before the disk is full, so that compactions have time to reclaim
// space. It does so through the write pressure, the number by which the engine throttles writes. A
// pressure of 0 means no throttling, 1 is the largest intended compaction backlog, and there is no
// upper bound; see compaction.Config.Pressure. The limits that it uses are those of [Plan].

// Pressure expresses the lack of space as write pressure. It is the larger of two terms: one for
// the space that is left for new data, and one for a compaction backlog that may outgrow its space.
//
// unclaimed is the part of CompactionSpace that running compactions do not need. Those compactions
// fail if writes take more than that. isStoreUnreachable leaves the SSTables that cannot be
// compacted without the object store out of the backlog.
func (p *Plan) Pressure(
	l *compaction.Levels, sizes compaction.Sizes, unclaimed int64, isStoreUnreachable bool,
) float64 {
	if p.Available == unlimited {
		return 0
	}
	left := min(p.Available, unclaimed+p.MemtableBytes)
	return max(lowSpacePressure(float64(left)/float64(p.MemtableBytes)),
		p.backlogPressure(l, sizes, isStoreUnreachable))
}

// lowSpacePressure returns the pressure when there is space for the given number of memtables. It
// is 0 down to lowMemtables (see space.go), and 1 when half of that is left. It then rises steeply,
// so that writes nearly stop before the last memtable, whose space every flush takes temporarily.
func lowSpacePressure(memtables float64) float64 {
	const half, minDistance = lowMemtables / 2.0, 0.1
	return max(lowMemtables-memtables, 0) / half * (half - 1) / max(memtables-1, minDistance)
}

const (
	// ampleSpace is the CompactionSpace that suffices for the largest backlog, as a multiple of the
	// target size of level 0.
	ampleSpace = 7

	// maxBacklogPressure admits writes at a ninth of the rate at which the backlog drains. Writes
	// must not stop: a compaction of level 0 may not fit until a sweep has freed space, and that
	// may run only once space is low. A sweep rewrites single SSTables without their garbage; see
	// sweep.go in package lsm.
	maxBacklogPressure = 2
)

// backlogPressure weights the compaction backlog by the lack of space for it. If level 0 outgrew
// CompactionSpace, its SSTables would be compacted singly, and each would rewrite the whole base
// level.
func (p *Plan) backlogPressure(
	l *compaction.Levels, sizes compaction.Sizes, isStoreUnreachable bool,
) float64 {
	// shortage is above 1, and the weight above 0, only if CompactionSpace is less than ample.
	shortage := ampleSpace * float64(p.Compaction.Targets(&sizes).Bytes[0]) /
		float64(max(p.CompactionSpace, 1))
	weight := max(shortage*shortage-1, 0)
	return min(weight*l.Pressure(sizes, p.Compaction, nil, isStoreUnreachable), maxBacklogPressure)
}
