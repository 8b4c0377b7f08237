package staging

import (
	"bytes"
	"slices"

	"kvd/compaction"
	"kvd/sstable"
)

// Bypass removes from job the tables that it need not rewrite, and returns the remaining job as
// rest. If no other input has a key in the range of a table, merging would only copy that table.
// There are two such cases:
//
//   - A table of the target level stays in place, unless it is small and was not ingested.
//   - An ingested table of the source level is returned in moved. The caller moves it to the target
//     level in the manifest edit that installs the job.
//
// The start of each of these tables is added to rest.Cuts, the keys at which outputs are split, so
// that no output spans the table and the target level remains sorted. A table that one of the job's
// own cuts divides is still rewritten.
//
// hasKeys(a, b) reports whether table a may have a key within the bounds of table b.
func Bypass(job compaction.Job, hasKeys func(in, of *sstable.Meta) bool) (
	rest compaction.Job, moved []*sstable.Meta,
) {
	// Moves and drops rewrite nothing, and only jobs between two levels are reduced.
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
	if rest.InputBytes() == 0 { // a job needs an input, so it becomes the move of one table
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
