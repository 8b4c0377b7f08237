package executor

import (
	"cmp"
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
)

// This file runs the first commands of an ordered pipeline as one spanning transaction, if step.go
// finds that it pays. The commands form a sequence (sequence.go), as those of one hash tag do.

const (
	// minTxnCommands is the length of the shortest pipeline in which a transaction can pay.
	minTxnCommands = 4
	maxTxnKeys     = 16 << 10
	// After a conflict, a connection divides the keys of its transactions by conflictShrink. Once
	// one of minTxnKeys has met a conflict too, its commands run separately.
	conflictShrink = 4
	minTxnKeys     = 8
)

// mayPlanTransaction reports whether it is worth looking at the commands of a batch.
func (x *Executor) mayPlanTransaction(commands int, s frontend.Stride) bool {
	return s.WithoutTxn == 0 && commands >= minTxnCommands &&
		x.window.Allowance() >= minTxnCommands*x.window.Plain && x.hasSpanningTxns()
}

// planTransaction returns nil unless the group should begin with a transaction.
func (g *group) planTransaction() *stepPlan {
	if !g.isOrdered || !g.x.mayPlanTransaction(g.batch.Len(), g.stride) {
		return nil
	}
	costs := idleCosts
	if g.x.pipelines.isBusy() {
		costs = busyCosts
	}
	p := g.planPrefix(costs, cmp.Or(g.stride.TxnKeys, maxTxnKeys), mayJoin)
	if p.best == 0 {
		g.stride.WithoutTxn = p.commands
		return nil
	}
	// A script may half-close its connection while a transaction waits or is refused. Without a
	// reply to send, the node could not tell that from a timeout, so one command runs first. A
	// single key of a command would give it no reply.
	if !g.stride.HasReplies && !g.commands[0].Options.IsKeyOfCommand &&
		(!g.stride.IsReused || !g.x.turns.isFree(p.bestKeys) || g.x.pipelines.isSlow()) {
		return nil
	}
	return p
}

// planPrefix plans the first commands that match, as far as they have at most maxKeys keys.
func (g *group) planPrefix(costs stepCosts, maxKeys int,
	matches func(*frontend.Command) bool) *stepPlan {
	length := g.batch.Len()
	// Any other width means that the values are small, or that their size is not known yet.
	if w := g.stride.Width; w != frontend.MaxConcurrent && w < frontend.MaxPipeline {
		length = min(length, max(w, minTxnCommands))
	}

	p := newStepPlan(costs, min(length, maxKeys))
	for i := range length {
		c := g.command(i)
		if !matches(c) || len(p.keys)+len(c.Keys) > maxKeys {
			break
		}
		p.add(c)
	}
	return p
}

// planPagedReads returns the plan of a transaction for the leading reads, or nil if they are few.
// A transaction that only reads locks nothing, and gathers the pages of all collections together.
func (g *group) planPagedReads() *stepPlan {
	p := g.planPrefix(idleCosts, frontend.MaxPipeline, func(c *frontend.Command) bool {
		return mayJoin(c) && onlyReads(c)
	})
	if frontend.HaveOneTag(p.keys) {
		return nil
	}
	p.best, p.bestKeys = p.commands, len(p.keys)
	return p
}

// errTooLongToQueue means that a transaction needs a contended key, but would stall its queue.
var errTooLongToQueue = errors.New("the step is too long for the queue of its contended key")

// runTransaction executes a prefix of the planned commands, and returns its length. It returns 0 if
// the first command must run by itself. As with runSequence, a transaction fails no command that
// would succeed alone, and none is repeated after an unknown outcome.
func (g *group) runTransaction() (done int) {
	separate := g.plan.best
	for p := g.plan; p.best > 0; {
		s := g.sequenceOf(p.best)
		n, err := g.commitStep(s, p)
		if err == nil || frontend.IsInDoubt(err) {
			g.bytes = s.bytes
			for i := range n {
				g.errs[i] = err
			}
			return n
		}

		s.meter.Keep(0)
		for i := range p.best {
			g.commands[i].Options.Meter.DropAttempt()
		}
		maxKeys := keysAfterRefusal(p.bestKeys, err)
		if err == errConflict {
			g.stride.TxnKeys = max(maxKeys, minTxnKeys)
			separate = p.best // the later commands may have no conflict
		}
		p = g.planPrefix(p.costs, maxKeys, mayJoin)
	}

	g.stride.WithoutTxn = separate
	return 0
}

// keysAfterRefusal returns the limit for the attempt after one that has written nothing.
func keysAfterRefusal(keys int, err error) int {
	switch {
	case err == errTooLongToQueue:
		return minLargeKeys - 1
	case err == errConflict && keys > minTxnKeys:
		return max(keys/conflictShrink, minTxnKeys)
	case err == errConflict, isOutage(err): // each further one could wait for the same partition
		return 0
	}
	return keys / sequenceShrink
}

// sequenceOf returns the first n commands as a sequence.
func (g *group) sequenceOf(n int) *outgoingSequence {
	s := &outgoingSequence{sources: g.commands[:n]}
	s.meter.Reservation = g.commands[0].Options.Meter.Reservation
	s.commands = make([]frontend.Job, n)
	for i := range s.sources {
		s.commands[i] = frontend.Job{Do: s.sources[i].Do, Meter: s.sources[i].Options.Meter}
	}
	s.isSpanning = true
	return s
}

// commitStep commits a prefix of s, and returns how many commands have or may have taken effect.
//
// Steps on hot keys would mostly conflict, so they join the queue of one such key, and share its
// transactions. Any other step runs on this node. Unlike runSpanning, it holds no keys after a
// conflict, because its commands need not be atomic.
func (g *group) commitStep(s *outgoingSequence, p *stepPlan) (n int, _ error) {
	x := g.x
	c := s.command(slices.Clip(p.keys[:p.bestKeys]))
	isLarge := len(c.Keys) >= minLargeKeys

	var home []byte
	if !c.Options.IsReadOnly {
		var isContended bool
		if home, isContended = g.chooseHome(p); isContended && isLarge {
			return 0, errTooLongToQueue
		}
		end, err := x.awaitSpanningTurn(g.ctx, len(c.Keys))
		if err != nil {
			return 0, err
		}
		defer end()
	}

	if home != nil && !isLarge {
		s.encode()
		if err := g.runAtHome(&c, p, home); err != nil {
			return len(s.sources), err
		}
		g.stride.TxnKeys = 0 // the steps of one queue have no conflicts
		return s.done, nil
	}

	j := jobOf(&c, true)
	j.done = make(chan struct{})
	r := x.newRunner(j)
	r.triesOnce = true
	r.beforeCommit = g.checkWrittenKeys
	if p.uses[string(home)].count > 0 {
		r.homeKey = home
	}
	if rest := r.runBatch(g.ctx, []*job{j}); len(rest) == 0 {
		return s.done, j.err
	}
	if k := r.contended; k != nil && p.isRepeated(k.key) {
		x.hot.noteConflict(k.key)
		return 0, errTooLongToQueue
	}
	return 0, errConflict
}

// completeTransaction is complete for a transaction of n commands.
func (g *group) completeTransaction(n int) frontend.Stride {
	next := g.stride
	size := max(g.bytes, g.batch.Complete(g.errs[:n]), 1)
	next.Width = max(min(frontend.MaxBatchBytes/(size/n+1), frontend.MaxPipeline), 1)
	if next.Width == frontend.MaxConcurrent {
		next.Width--
	}
	next.PrefersLongSteps = g.plan != nil
	if next.TxnKeys += next.TxnKeys / minTxnKeys; next.TxnKeys >= maxTxnKeys {
		next.TxnKeys = 0
	}
	g.release()
	return next
}
