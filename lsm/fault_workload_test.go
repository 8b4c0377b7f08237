package lsm

import (
	"math/rand/v2"
	"slices"
	"testing/synctest"
)

// faultStep is one step of the workload.
type faultStep uint8

const (
	stepWrite faultStep = iota
	stepLarge           // more than fits in a memtable beside others
	stepGet
	stepScan
	stepFlush
	stepCompact
	stepManifest // a new one at the next edit
	stepCheckpoint
	stepPin   // an iterator that holds on to the tables of this moment
	stepUnpin // and what it sees
	stepReopen
	stepTxn
	stepIngest
	stepOverlay
	stepBegin   // a transaction that stays open
	stepCommit  // and its end
	stepCollect // see collectValues
)

// faultProgram is the workload of a seed: the same steps in another order, with other options.
func faultProgram(r *rand.Rand) []faultStep {
	var steps []faultStep
	add := func(n int, s faultStep) { steps = append(steps, slices.Repeat([]faultStep{s}, n)...) }
	add(6, stepWrite)
	add(2, stepTxn)
	add(1, stepIngest)
	add(1, stepOverlay)
	add(1, stepLarge)
	add(2, stepGet)
	add(1, stepScan)

	add(1, stepCompact)
	add(1, stepManifest)
	add(1, stepCheckpoint)
	add(1, stepPin)
	add(1, stepUnpin)
	r.Shuffle(len(steps), func(i, j int) { steps[i], steps[j] = steps[j], steps[i] })
	// The open transaction spans at least one ingestion, unless the reopening ends it earlier.
	at := slices.Index(steps, stepIngest+faultStep(r.IntN(2)))
	steps = slices.Insert(steps, min(at+1+r.IntN(4), len(steps)), stepCommit)
	steps = slices.Insert(steps, max(at-r.IntN(4), 0), stepBegin)
	steps = slices.Insert(steps, len(steps)/2+r.IntN(5), stepReopen)
	return append(steps, stepFlush)
}

// collectValues overwrites one of the three values of a value file and compacts. Unless something fails,
// that rewrites the file. The writes are transactions, because expiring values are not separated.
func (r *faultRun) collectValues() {
	for _, step := range []faultStep{stepFlush, stepCompact} {
		r.commit(r.ledger.next(viaTxn, r.opts.BlockBytes, 0, false), Sync)
		r.do(step)
		synctest.Wait()
		r.state()
	}
}
