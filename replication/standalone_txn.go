package replication

import (
	"context"
	"time"

	"kvd/replication/wire"
)

// Glance is the non-blocking form of Look. A step that would block fails with ErrSlow. Glance
// returns false if do read a write that is not yet durable, or if the node cannot run transactions.
// The caller must then discard the results.
func (n *Node) Glance(do func(t *Turn)) bool {
	if n.checkTransaction() != nil {
		return false
	}
	start := time.Now()
	if !n.store.TryView(start, do) {
		return false
	}
	n.ops[wire.KindGet].Record(time.Since(start), true)
	return true
}

// Look runs do as a read-only transaction. Each key is read independently, not from a snapshot.
// Look returns when all the data that was read is durable.
func (n *Node) Look(do func(t *Turn)) error {
	if err := n.checkTransaction(); err != nil {
		return err
	}
	start := time.Now()
	err := n.store.View(start, do)
	n.ops[wire.KindGet].Record(time.Since(start), err == nil)
	return err
}

// Together runs do as an isolated, atomic transaction and returns when its writes are durable. It
// may call do several times; only the last call takes effect. If do returns an error, nothing is
// written and Together returns that error.
func (n *Node) Together(ctx context.Context, do func(t *Turn) error) error {
	if err := n.checkTransaction(); err != nil {
		return err
	}
	start := time.Now()
	err := n.store.Update(ctx, do, false)
	n.ops[wire.KindChange].Record(time.Since(start), err == nil)
	return tooLate(err)
}

// Share is like Together, but runs the steps of several callers, which then share one sync. A step
// that would block fails with ErrSlow. do returns the number of callers, for the metrics.
func (n *Node) Share(ctx context.Context, do func(t *Turn) (callers int, err error)) error {
	if err := n.checkTransaction(); err != nil {
		return err
	}
	start, callers := time.Now(), 0
	err := n.store.Update(ctx, func(t *Turn) (err error) {
		callers, err = do(t)
		return err
	}, true)
	took := time.Since(start)
	for range callers {
		n.ops[wire.KindChange].Record(took, err == nil)
	}
	return tooLate(err)
}

func (n *Node) checkTransaction() error {
	if n.draining.Load() {
		n.refused.Add(1)
		return wire.ErrDraining
	}
	if !n.store.HasObjectLayout() {
		return n.store.NotLinearizable()
	}
	return nil
}
