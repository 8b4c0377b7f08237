package staging

import (
	"bytes"
	"slices"

	"kvd/compaction"
	"kvd/sstable"
)

// Bypass removes from job the tables that it need not rewrite. If no other input has a key in the
// range of a table, merging would only copy it.
//
// Such a table of the target level stays in place, unless it is small. An ingested one of the
// source level is returned in moved, and the caller moves it to the target level in the edit that
// installs the job. The job's outputs are cut at each of these tables, so that the target level
// remains sorted.
//
// hasKeys reports whether the table in may have a key within the bounds of the table of.
func Bypass(job compaction.Job, hasKeys func(in, of *sstable.Meta) bool) (
	rest compaction.Job, moved []*sstable.Meta,
) {
	if job.Move || job.Drop || job.Level == job.Target {
		return job, nil
	}

	all := slices.Concat(job.Inputs[0], job.Inputs[1])
	rest = job
	rest.Inputs = [2][]*sstable.Meta{}
	rest.Cuts = slices.Clone(job.Cuts)

	const sourceSide, targetSide = 0, 1
	for side, tables := range job.Inputs {
		for _, m := range tables {
			overlapsKeys := func(other *sstable.Meta) bool {
				return other != m && hasKeys(other, m)
			}
			isCandidate := m.Ingested || (side == targetSide && m.Bytes >= job.TableBytes/2)
			if !isCandidate || IsCut(m, job.Cuts) || slices.ContainsFunc(all, overlapsKeys) {
				rest.Inputs[side] = append(rest.Inputs[side], m)
				continue
			}
			rest.Cuts = append(rest.Cuts, m.Smallest.User)
			if side == sourceSide {
				moved = append(moved, m)
			}
		}
	}

	slices.SortFunc(rest.Cuts, bytes.Compare)
	if rest.InputBytes() == 0 { // a job needs an input
		rest.Inputs[0] = moved[:1]
		rest.Move = true
		moved = moved[1:]
	}
	return rest, moved
}

// IsCut reports whether one of the cuts divides m.
func IsCut(m *sstable.Meta, cuts [][]byte) bool {
	return slices.ContainsFunc(cuts, func(cut []byte) bool {
		return bytes.Compare(m.Smallest.User, cut) < 0 && bytes.Compare(cut, m.Largest.User) <= 0
	})
}
