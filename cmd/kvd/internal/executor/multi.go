package executor

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// Limits of a MULTI that is not atomic.
const (
	// MaxSequential commands run strictly in order. A longer MULTI is a bulk load, which keeps the
	// order only within each hash tag so that its writes can share syncs.
	MaxSequential = 100
	// multiWorkers is how many commands of a long MULTI are in flight.
	multiWorkers = 64
)

// isDivisibleMulti reports whether c is a MULTI that runs command by command whenever it cannot
// have a transaction. A MULTI on one key needs none to be atomic.
func isDivisibleMulti(c *frontend.Command) bool {
	return c.Multi != nil && !frontend.HaveOneKey(c.Keys)
}

// multi is the execution of a MULTI that is not atomic.
type multi struct {
	x          *Executor
	ctx        context.Context
	commands   frontend.Multi
	plan       []frontend.Command
	failure    atomic.Pointer[error] // the first failure of the store; no command starts after it
	hasWritten atomic.Bool           // a command has, or may have, changed a key
}

// runMulti checks the commands of a MULTI as a whole, and then applies them one by one. If it fails
// before it has changed anything, it returns the error, so that the client can retry the MULTI.
func (x *Executor) runMulti(ctx context.Context, c *frontend.Command) error {
	m := multi{x: x, ctx: ctx, commands: c.Multi, plan: c.Multi.Plan()}
	if len(m.plan) > 1 || isDivisibleMulti(c) { // a single write checks itself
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

// apply runs the commands. Those on one hash tag go to the same worker, which keeps their order. A
// command that spans workers waits for all commands before it.
func (m *multi) apply() {
	queues := make([][]int, multiWorkers)
	window := m.x.window
	drain := func() {
		busy := slices.DeleteFunc(slices.Clone(queues), func(l []int) bool { return len(l) == 0 })
		for len(busy) > 0 {
			done := window.Widen(m.ctx, len(busy), window.Command,
				func(n int) { m.runQueues(busy[:n]) })
			busy = busy[done:]
		}
		clear(queues)
	}
	hasLeaders := m.x.hasLeaders()
	for i := range m.plan {
		c := &m.plan[i]
		worker, ok := workerOf(c.Keys)
		if ok && len(m.plan) > MaxSequential && !mayAccessAnyKey(c, hasLeaders) {
			queues[worker] = append(queues[worker], i)
			continue
		}
		drain()
		m.run(i)
	}
	drain()
}

func (m *multi) runQueues(queues [][]int) {
	frontend.Concurrently(len(queues), func(worker int) {
		for _, i := range queues[worker] {
			m.run(i)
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

func (m *multi) run(i int) {
	if m.failure.Load() != nil {
		return
	}
	err := m.commands.Run(i, func(c frontend.Command) error {
		c.Options.IsBestEffort = true
		return m.x.execute(m.ctx, &c)
	})
	if !m.plan[i].Options.IsReadOnly && (err == nil || frontend.IsInDoubt(err)) {
		m.hasWritten.Store(true)
	}
	// An invalid command fails alone, as in Redis. After a failure of the store, going on would
	// apply commands out of order, and each might wait for its own timeout.
	if err != nil && !errors.Is(err, client.ErrNotLinearizable) {
		m.failure.CompareAndSwap(nil, &err)
	}
}
