package lsm

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"

	"kvd/cmd/kvprove/testform"
)

// crashValueSeed is the first seed of the crash tests that separates values.
const crashValueSeed = 3

// valueCoverage counts compactions of value files. The counts are complete once the database is closed.
type valueCoverage struct{ rewrites, failures atomic.Int64 }

// observe is an Options.OnEvent.
func (c *valueCoverage) observe(e Event) {
	switch {
	case e.Kind != EventCompaction || e.ToLevel != ValueLevel:
	case e.Err != nil:
		c.failures.Add(1)
	case e.BytesWritten > 0:
		c.rewrites.Add(1)
	}
}

// check returns an error if a run that separates values has rewritten no value file.
func (c *valueCoverage) check(separates bool) error {
	if separates && c.rewrites.Load() == 0 {
		return errors.New("the run does not cover a compaction of value files")
	}
	return nil
}

// TestCrashWithValueFiles is TestCrashAtEveryOperation for seeds that separate values. In the long form, the power
// also fails during some of the recoveries.
func TestCrashWithValueFiles(t *testing.T) {
	size := crashShort{seeds: 1, incarnations: 1, steps: testform.Size(0, 0, 3), separates: true}
	size.paths = testform.Size(nil, nil, crashPaths)
	crashSearch(t, t.Name(), size, func(hash uint64, depth int) int {
		if testform.IsLong() && depth == 0 && hash>>32%300 == 0 {
			return 2
		}
		return 0
	})
}

// collectValues has a value file rewritten, whatever the random steps do. One of its values is garbage. Two more
// are deleted by writes that a crash can undo, so the rewrite must keep them.
func (r *crashRun) collectValues() error {
	r.did("collect-values")
	var puts []crashOp
	for key := 1; key <= 6; key++ { // short keys that do not expire
		puts = append(puts, crashOp{Key: key, Value: fmt.Sprintf("%0*x", r.exam.opts.BlockBytes/2+20, r.r.Uint64())})
	}
	for _, ops := range [][]crashOp{puts, {{Key: 1, Value: absent}}} {
		if err := errors.Join(r.h.commit(r.db, ops, NoSync), r.db.Flush(), r.h.allDurable()); err != nil {
			return err
		}
	}
	unsynced := []crashOp{{Key: 2, Value: absent}, {Key: 3, To: 4, Value: absent}}
	return errors.Join(r.h.commit(r.db, unsynced, NoSync), r.h.settle(),
		r.db.compactor.compactValueFiles(context.Background(), nil, nil))
}
