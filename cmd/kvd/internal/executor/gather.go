package executor

import (
	"slices"

	"kvd/cmd/kvd/internal/frontend"
)

// A command learns which pages of a collection it needs only while it runs, so a MULTI on many
// large collections would take a round trip for each. After its first few requests, its Peeks are
// therefore only recorded, and return absent keys, which a command must tolerate; see
// frontend.Txn.Peek. That run is discarded, the recorded keys are read together, and the job runs
// again. Each pass advances by one level of pages in all collections.

const (
	// minGatheredKeys is the number of declared keys from which further passes can pay off.
	minGatheredKeys = 8
	// directPeeks is how many requests a job sends before it begins to gather.
	directPeeks = 2
	// maxGatherPasses exceeds the depth of any collection. The pass after it reads directly.
	maxGatherPasses = 8
)

// pageGather records the keys that a run of a job has wanted to peek.
type pageGather struct {
	isOn   bool
	peeks  int
	wanted []*entry
}

// postpones reports whether keys have been recorded, and must not be read now.
func (g *pageGather) postpones(keys []*entry) bool {
	if !g.isOn || len(keys) == 0 {
		return false
	}
	if g.peeks++; g.peeks <= directPeeks {
		return false
	}
	g.wanted = append(g.wanted, keys...)
	return true
}

// runGathering is runJob with as many passes as the job needs. A script has none, because it could
// loop on the missing pages.
func (r *runner) runGathering(j *job) (size int) {
	if !r.maySpan || j.mode&isScript != 0 || len(j.keys) < minGatheredKeys ||
		frontend.HaveOneTag(j.keys) {
		return r.runJob(j)
	}

	defer func() { r.gather = pageGather{} }()
	for pass := 1; ; pass++ {
		r.gather.isOn = pass <= maxGatherPasses
		size = r.runJob(j)
		wanted := r.gather.wanted
		if len(wanted) == 0 {
			return size
		}

		r.rollBack(commandStart)
		r.gather.isOn, r.gather.wanted = false, nil
		seen := map[*entry]bool{}
		r.peek(slices.DeleteFunc(wanted, func(k *entry) bool {
			defer func() { seen[k] = true }()
			return seen[k]
		}))
		if r.readErr != nil {
			j.outcome, j.hasWritten = r.readErr, false
			return 0
		}
	}
}
