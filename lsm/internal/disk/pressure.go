package disk

import "kvd/compaction"

// Pressure expresses the lack of space as write pressure, on the scale of Levels.Pressure.
// unclaimed is the part of CompactionSpace that running compactions do not need. Those compactions
// fail if writes take more than that. For isStoreUnreachable, see Levels.Pressure.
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
// is 0 until space is low, and 1 when half of that is left. It then rises steeply, so that writes
// nearly stop before the last memtable, whose space every flush takes temporarily.
func lowSpacePressure(memtables float64) float64 {
	const half, minDistance = lowMemtables / 2.0, 0.1
	return max(lowMemtables-memtables, 0) / half * (half - 1) / max(memtables-1, minDistance)
}

const (
	// ampleSpace is the CompactionSpace, in target sizes of level 0, that suffices for the largest
	// backlog.
	ampleSpace = 7
	// maxBacklogPressure admits writes at a ninth of the drain rate. They must not stop, because
	// level 0 may not fit until space is low and a sweep has run.
	maxBacklogPressure = 2
)

// backlogPressure weights the compaction backlog by the lack of space for it. If level 0 outgrew
// CompactionSpace, its SSTables would be compacted singly, and each would rewrite the whole base
// level.
func (p *Plan) backlogPressure(
	l *compaction.Levels, sizes compaction.Sizes, isStoreUnreachable bool,
) float64 {
	shortage := ampleSpace * float64(p.Compaction.Targets(&sizes).Bytes[0]) /
		float64(max(p.CompactionSpace, 1))
	weight := max(shortage*shortage-1, 0)
	return min(weight*l.Pressure(sizes, p.Compaction, nil, isStoreUnreachable), maxBacklogPressure)
}
