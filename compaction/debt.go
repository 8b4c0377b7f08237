package compaction

import (
	"slices"

	"kvd/sstable"
)

// This file measures how far compaction is behind. The debt is that backlog in bytes. The pressure
// scales it to a number that throttle.go turns into write delays. (The debt of an [Account] is
// unrelated.)

// Debt estimates the bytes that compactions must read and write to bring every level within its
// target. The excess of each level moves down one level, rewrites a proportional part of that
// level, and adds to its size. Debt is 0 if and only if no level exceeds its target. For a fixed
// number of L0 tables, it is continuous in the level sizes. That number may be fractional, because
// Levels.Pressure discounts the tables that a running job has partly read.
func (c Config) Debt(s *Sizes, l0Tables float64) uint64 {
	c = c.WithDefaults()
	t := c.Targets(s)
	scores := c.Scores(s, &t, l0Tables)

	// carried is the excess that moves into the next level. A score is the ratio of a level to its
	// target (see targets.go), so the excess of L0 is the fraction 1 - 1/score of it. Moving that
	// rewrites the same fraction of the base level, which is the level that L0 merges into.
	var debt, carried float64
	if scores[0] > 1 {
		carried = float64(s[0]) * (1 - 1/scores[0])
		debt = carried + float64(s[t.Base])*(1-1/scores[0])
	}

	for i := t.Base; i < bottomLevel; i++ {
		size := float64(s[i]) + carried
		carried = max(size-float64(t.Bytes[i]), 0)
		if carried > 0 {
			debt += carried * (1 + float64(s[i+1])/max(size, float64(t.Bytes[0])))
		}
	}
	return uint64(debt)
}

const (
	// softL0Factor is the number of L0 tables at pressure 1, as a multiple of l0Trigger.
	softL0Factor = 3
	// The debt at pressure 1 is softDebtBase times BaseBytes plus softDebtL0 times the L0 target: 8
	// GiB with the defaults, and 14 GiB in a large tree. That is several seconds of compaction on
	// any machine, which gives throttling time to react. The L0 term is needed because each L0
	// compaction leaves a debt of about 7 times its input, which must not throttle a light load.
	// TestPacingLoop reached 100 tables in L0 when the limit was only 32 times the L0 target.
	softDebtBase, softDebtL0 = 24, 8
)

// Pressure measures the compaction backlog. It is 0 when all levels are within their targets and 1
// at the largest intended backlog, and has no upper bound. It is the larger of two linear
// functions, one of the number of L0 tables above the trigger and one of the debt. If the pressure
// is above 0 and no table is busy, Picker.Pick finds a job.
func (c Config) Pressure(s *Sizes, l0Tables float64) float64 {
	c = c.WithDefaults()
	t := c.Targets(s)
	byTables := (l0Tables - c.bulkL0Trigger(s, &t)) / (c.l0Trigger(&t) * (softL0Factor - 1))
	softDebt := softDebtBase*c.BaseBytes + softDebtL0*t.Bytes[0]
	byDebt := float64(c.Debt(s, l0Tables)) / float64(softDebt)
	return max(byTables, byDebt, 0)
}

// subtractBlockedByRemote subtracts from s the tables that overlap a remote table, one whose data
// is in an object store, in the level into which they would be compacted. It returns how many of
// them are in L0.
func (l *Levels) subtractBlockedByRemote(t *Targets, s *Sizes) (l0Tables int) {
	for level := range bottomLevel {
		target := max(level+1, t.Base)
		for _, m := range l[level] {
			lower := l.Overlaps(target, m.Smallest.User, m.Largest.User)
			if !slices.ContainsFunc(lower, (*sstable.Meta).IsRemote) {
				continue
			}
			s[level] -= m.Bytes
			if level == 0 {
				l0Tables++
			}
		}
	}
	return l0Tables
}

// Progress is the progress of a running job.
type Progress struct {
	Job  *Job
	Read uint64 // input entries read so far
}

// Pressure returns Config.Pressure for the current tree and its running jobs. Input that a job has
// read counts as part of the target level. Most of a large L0 is compacted in one job, and if the
// pressure fell only when that job ended, writes would alternately stall and surge. The list of
// running jobs may include one that has just been installed. s holds the sizes of l.
//
// If remoteUnavailable is set, tables that cannot be compacted without the object store are not
// counted. Otherwise an outage of the store would stall writes.
func (l *Levels) Pressure(s Sizes, c Config, running []Progress, remoteUnavailable bool) float64 {
	l0Tables := float64(len(l[0]))
	if remoteUnavailable {
		t := c.WithDefaults().Targets(&s)
		n := l.subtractBlockedByRemote(&t, &s)
		l0Tables -= float64(n)
	}

	for _, p := range running {
		// Value files are outside the tree, so their jobs change the size of no level.
		if p.Job.Level == ValueLevel {
			continue
		}
		share := min(float64(p.Read)/float64(max(p.Job.inputEntries(), 1)), 1)
		moved := min(uint64(share*float64(tablesBytes(p.Job.Inputs[0]))), s[p.Job.Level])
		s[p.Job.Level] -= moved
		s[p.Job.Target] += moved
		if p.Job.Level == 0 {
			l0Tables = max(l0Tables-share*float64(len(p.Job.Inputs[0])), 0)
		}
	}

	return c.Pressure(&s, l0Tables)
}
