package compaction

import (
	"slices"

	"kvd/sstable"
)

// Debt estimates the bytes that compactions have to read and write before the tree is in shape:
// what is above its target in each level goes down one level and rewrites its share there, and
// that adds to the next. 0 if and only if no level is above its target. Continuous in the
// sizes, for a fixed set of level-0 tables.
func (c Config) Debt(s *Sizes, zeroTables float64) uint64 {
	c = c.WithDefaults()
	t := c.Targets(s)
	scores := c.Scores(s, &t, zeroTables)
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
	// softRuns is the number of level-0 tables at pressure 1, in multiples of what it gathers.
	softL0Factor = 3
	// softDebtBase and softDebtZero are the debt at pressure 1, in multiples of BaseBytes and of
	// what level 0 gathers: with the defaults 8 GiB, in a large tree 14, which is several seconds
	// of compaction on any machine and so leaves time to react. Level 0 has a share because each of
	// its merges leaves a debt of about 7 times what it brings down, which must not slow down an
	// easy load. With 32 of it and nothing else TestPacingLoop had 100 tables in level 0.
	softDebtBase, softDebtL0 = 24, 8
)

// Pressure says how far compaction is behind: 0 is in shape, 1 is as far behind as it should ever
// get, more is worse, without a bound. It is the larger of two straight lines, in the count of
// level-0 tables above what it gathers and in the debt. Above 0, Picker.Pick finds a job if nothing
// is busy.
func (c Config) Pressure(s *Sizes, zeroTables float64) float64 {
	c = c.WithDefaults()
	t := c.Targets(s)
	gathers := c.l0Trigger(&t)
	runs := (zeroTables - gathers) / (gathers * (softL0Factor - 1))
	soft := softDebtBase*c.BaseBytes + softDebtL0*t.Bytes[0]
	debt := float64(c.Debt(s, zeroTables)) / float64(soft)
	return max(runs, debt, 0)
}

// heldUp takes out of the sizes the tables that share keys with one of the level that they go to
// and whose data is in an object store. It returns how many of level 0 these are.
func (l *Levels) subtractBlockedByRemote(t *Targets, s *Sizes) (zero int) {
	for level := range bottomLevel {
		target := max(level+1, t.Base)
		for _, m := range l[level] {
			lower := l.Overlaps(target, m.Smallest.User, m.Largest.User)
			if !slices.ContainsFunc(lower, (*sstable.Meta).Away) {
				continue
			}
			s[level] -= m.Bytes
			if level == 0 {
				zero++
			}
		}
	}
	return zero
}

// Progress is how far a running job has come.
type Progress struct {
	Job  *Job
	Read uint64 // entries of its inputs
}

// Pressure is Config.Pressure for the tree as it stands and the jobs that run in it. What a job has
// read counts as if it were in the target level: most of a large level 0 goes down in one job, and
// a pressure that did not fall until its end would have writers stop and go with each.
// One that has just been installed may still be among them. O(n) in tables: for once per change.
//
// While the object store does not answer, isAway, what cannot go down without it does not count:
// writers would have to wait for the store.
func Pressure(l *Levels, c Config, running []Progress, remoteUnavailable bool) float64 {
	s, zero := l.Sizes(), float64(len(l[0]))
	if remoteUnavailable {
		t := c.WithDefaults().Targets(&s)
		n := l.subtractBlockedByRemote(&t, &s)
		zero -= float64(n)
	}
	for _, p := range running {
		share := min(float64(p.Read)/float64(max(p.Job.inputEntries(), 1)), 1)
		moved := min(uint64(share*float64(tablesBytes(p.Job.Inputs[0]))), s[p.Job.Level])
		s[p.Job.Level] -= moved
		s[p.Job.Target] += moved
		if p.Job.Level == 0 {
			zero = max(zero-share*float64(len(p.Job.Inputs[0])), 0)
		}
	}
	return c.Pressure(&s, zero)
}
