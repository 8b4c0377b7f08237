package executor

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// This file runs a Redis MULTI that cannot have a transaction: its bucket is not linearizable, or
// it has several hash tags below feature level 11. The plan of a MULTI is the list of its commands.
// The plan is first simulated (see check.go), and then applied in steps.

// Limits of a MULTI that is not atomic.
const (
	// MaxSequential commands run strictly in order. A longer MULTI is a bulk load, which keeps the
	// order only within each hash tag so that its writes can share syncs.
	MaxSequential = 100
	// multiWorkers is how many commands of a long MULTI are in flight.
	multiWorkers = 64
)

// multi is the execution of a MULTI that is not atomic.
type multi struct {
	x          *Executor
	ctx        context.Context
	commands   frontend.Multi
	plan       []frontend.Command
	failure    atomic.Pointer[error] // the first failure of the store; no command starts after it
	hasWritten atomic.Bool           // a command has, or may have, changed a key
}

// runMulti checks the commands of a MULTI as a whole, and then applies them in steps. If it fails
// before it has changed anything, it returns the error, so that the client can retry the MULTI.
func (x *Executor) runMulti(ctx context.Context, c *frontend.Command) error {
	m := multi{x: x, ctx: ctx, commands: c.Multi, plan: c.Multi.Plan()}
	if len(m.plan) > 1 || !frontend.HaveOneKey(c.Keys) { // a single write checks itself
		err := x.check(ctx, m.plan)
		c.Options.Meter.Keep(0) // the commands reserve their memory again
		if err != nil {
			return err
		}
	}
	m.apply()
	if failure := m.failure.Load(); failure != nil && !m.hasWritten.Load() {
		return *failure
	}
	c.Multi.Reply()
	return nil
}

// step is a range of the plan: one command, or adjacent ones that take effect together.
type step struct{ from, to int }

// stepsOf divides a plan into steps. If hasLeaders is set, partition leaders execute the
// transactions of the bucket, and adjacent commands on one hash tag form one step.
func stepsOf(plan []frontend.Command, hasLeaders bool) (steps []step) {
	var stepTag []byte // nil if the last step cannot be continued
	for i := range plan {
		c := &plan[i]
		var tag []byte
		switch {
		case !hasLeaders || mayAccessAnyKey(c, hasLeaders) || !frontend.HaveOneTag(c.Keys):
			// It cannot share a transaction, so it is a step of its own.
		case len(c.Keys) == 0: // such as PING
			tag = stepTag
		default:
			tag = ring.Tag(c.Keys[0])
		}

		if tag != nil && bytes.Equal(tag, stepTag) {
			steps[len(steps)-1].to++
		} else {
			steps = append(steps, step{i, i + 1})
		}
		stepTag = tag
	}

	return steps
}

// apply runs the steps of the plan. A short MULTI runs them in order.
func (m *multi) apply() {
	steps := stepsOf(m.plan, m.x.hasLeaders())
	if len(m.plan) > MaxSequential {
		m.runConcurrently(steps)
		return
	}
	for _, s := range steps {
		m.run(s)
	}
}

// runConcurrently gives the steps on one hash tag to the same worker, which keeps their order. A
// step that spans workers waits for all steps before it.
//
// The node limits the requests that its commands have in flight with a [frontend.Window], so the
// queues of the workers run in groups. Widen calls its callback with the size of the next group, at
// least 1, and returns that size.
func (m *multi) runConcurrently(steps []step) {
	queues := make([][]step, multiWorkers)
	window := m.x.window
	drain := func() {
		busy := slices.DeleteFunc(slices.Clone(queues), func(l []step) bool { return len(l) == 0 })
		for len(busy) > 0 {
			done := window.Widen(len(busy), window.Command,
				func(n int) { m.runQueues(busy[:n]) })
			busy = busy[done:]
		}
		clear(queues)
	}

	hasLeaders := m.x.hasLeaders()
	for _, s := range steps {
		c := &m.plan[s.from]
		worker, ok := workerOf(c.Keys)
		if ok && !mayAccessAnyKey(c, hasLeaders) {
			queues[worker] = append(queues[worker], s)
			continue
		}
		drain()
		m.run(s)
	}
	drain()
}

// runQueues runs the queues concurrently, and the steps of each queue in order.
func (m *multi) runQueues(queues [][]step) {
	frontend.Concurrently(len(queues), func(worker int) {
		for _, s := range queues[worker] {
			m.run(s)
		}
	})
}

// workerOf returns the worker for a command, if all its keys map to the same one.
func workerOf(keys [][]byte) (worker int, ok bool) {
	for i, key := range keys {
		next := int(ring.PartitionOf(key)) % multiWorkers
		if i > 0 && next != worker {
			return 0, false
		}
		worker = next
	}
	return worker, true
}

// run executes a step. If its commands cannot share a transaction, they run one by one.
func (m *multi) run(s step) {
	if s.to > s.from+1 && !isRefusedTogether(m.try(s, m.executeTogether)) {
		return
	}
	for i := s.from; i < s.to; i++ {
		_ = m.try(step{i, i + 1}, m.executeAlone) // the error is part of the reply
	}
}

func (m *multi) executeAlone(c frontend.Command) error {
	return m.x.execute(m.ctx, &c)
}

// executeTogether runs c, which combines the commands of a step, in one transaction.
func (m *multi) executeTogether(c frontend.Command) error {
	return c.Options.Meter.Retry(m.ctx, func() error {
		return m.x.runAtomic(m.ctx, &c, jobOf(&c, true)) // true: read the declared keys ahead
	})
}

// isRefusedTogether reports whether a transaction has written nothing, for a reason that its
// commands may not have by themselves, such as its size.
func isRefusedTogether(err error) bool {
	if err == nil || frontend.IsInDoubt(err) {
		return false
	}
	return !isOutage(err) || errors.Is(err, budget.ErrExhausted)
}

// try passes the commands of a step to execute, unless an earlier step has failed.
func (m *multi) try(s step, execute func(frontend.Command) error) error {
	if m.failure.Load() != nil {
		return nil
	}
	err := m.commands.Run(s.from, s.to, execute)
	if s.to > s.from+1 && isRefusedTogether(err) {
		m.commands.Forget(s.from, s.to) // discard the results, because run repeats the commands
		return err
	}

	isWriter := func(c frontend.Command) bool { return !c.Options.IsReadOnly }
	mayBeApplied := err == nil || frontend.IsInDoubt(err)
	if mayBeApplied && slices.ContainsFunc(m.plan[s.from:s.to], isWriter) {
		m.hasWritten.Store(true)
	}
	// A command's own error, such as WRONGTYPE, is part of its reply and is not returned here. It
	// fails only that command, as in Redis, and so does ErrNotLinearizable.
	// Any other error is a failure of the store. Going on after it would apply commands out of
	// order, and each might wait for its own timeout.
	if err != nil && !errors.Is(err, client.ErrNotLinearizable) {
		m.failure.CompareAndSwap(nil, &err)
	}
	return err
}
