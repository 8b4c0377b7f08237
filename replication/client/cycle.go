package client

import (
	"context"
	"sync/atomic"
	"time"

	"kvd/replication/wire"
)

// Cycle is a read-modify-write cycle that finds its keys one after the other, as a script does.
// Only its first read with Txn.Hold waits for a turn. If the others did, two cycles could wait for
// each other, or one for itself, until the holds end. It is meant for the kvd server, and needs
// feature level 11.
type Cycle struct {
	// HoldTime lengthens the holds of a cycle on so many keys that it would outlast them.
	HoldTime time.Duration

	hasTurn atomic.Bool
	waited  atomic.Int64
}

type cycleKey struct{}

// WithCycle returns a context for the requests of a new cycle.
func WithCycle(ctx context.Context) (context.Context, *Cycle) {
	c := new(Cycle)
	return context.WithValue(ctx, cycleKey{}, c), c
}

// Waited returns how long the read that waits for the turn has taken. c may be nil.
func (c *Cycle) Waited() time.Duration {
	if c == nil {
		return 0
	}
	return time.Duration(c.waited.Load())
}

// joinCycle makes a read with Hold part of the cycle of ctx, if there is one. The caller must call
// done when the read has ended.
func joinCycle(ctx context.Context, read *wire.Txn) (done func()) {
	c, _ := ctx.Value(cycleKey{}).(*Cycle)
	read.HasTurn = c != nil && c.hasTurn.Swap(true)
	if c != nil {
		read.HoldMillis = uint64(min(c.HoldTime.Milliseconds(), wire.MaxHoldMillis))
	}
	if c == nil || read.HasTurn {
		return func() {}
	}
	began := time.Now()
	return func() { c.waited.Store(int64(time.Since(began))) }
}
