package node

import (
	"context"
	"time"

	"kvd/replication/internal/standalone"
	"kvd/replication/localtxn"
	"kvd/replication/wire"
)

// View runs fn as a read-only transaction. Each key is read independently, not from a snapshot.
// View returns when all the data that was read is durable.
func (n *Node) View(fn func(t localtxn.Txn)) error { return n.view(fn, false) }

// ViewBatch is like View, but overlaps the disk reads of several keys. It may call fn several
// times; only the results of the last call are valid.
func (n *Node) ViewBatch(fn func(t localtxn.Txn)) error { return n.view(fn, true) }

func (n *Node) view(fn func(t localtxn.Txn), isBatch bool) (err error) {
	if err := n.checkTransaction(); err != nil {
		return err
	}
	start := time.Now()
	run := func(t *standalone.Txn) { fn(t) }
	if isBatch {
		err = n.store.ViewBatch(start, run)
	} else {
		err = n.store.View(start, run)
	}
	n.Counters.Ops[wire.KindGet].Record(time.Since(start), err == nil)
	return err
}

// TryView is the non-blocking form of View. A step that would block fails with ErrWouldBlock.
// TryView returns false if fn read a write that is not yet durable, or if the node cannot run
// transactions. The caller must then discard the results.
func (n *Node) TryView(fn func(t localtxn.Txn)) bool {
	if n.checkTransaction() != nil {
		return false
	}
	start := time.Now()
	if !n.store.TryView(start, func(t *standalone.Txn) { fn(t) }) {
		return false
	}
	n.Counters.Ops[wire.KindGet].Record(time.Since(start), true)
	return true
}

// Update runs fn as an isolated, atomic transaction and returns when its writes are durable. It may
// call fn several times; only the last call takes effect. If fn returns an error, nothing is
// written and Update returns that error.
func (n *Node) Update(ctx context.Context, fn func(t localtxn.Txn) error) error {
	if err := n.checkTransaction(); err != nil {
		return err
	}
	start := time.Now()
	run := func(t *standalone.Txn) error { return fn(t) }
	err := n.store.Update(ctx, run, false) // false: steps may block
	n.Counters.Ops[wire.KindChange].Record(time.Since(start), err == nil)
	return tooLate(err) // a write stall that would outlast the deadline becomes ErrOverloaded
}

// UpdateShared is like Update, for a server that has gathered the commands of several clients. fn
// executes them as steps of one transaction, so that they share one sync, and returns the number of
// those clients for the metrics. A step that would block, and so delay the other clients, fails
// with ErrWouldBlock.
func (n *Node) UpdateShared(ctx context.Context,
	fn func(t localtxn.Txn) (callers int, err error)) error {
	if err := n.checkTransaction(); err != nil {
		return err
	}
	start := time.Now()
	callers := 0
	err := n.store.Update(ctx, func(t *standalone.Txn) (err error) {
		callers, err = fn(t)
		return err
	}, true) // true: steps must not block
	took := time.Since(start)
	for range callers {
		n.Counters.Ops[wire.KindChange].Record(took, err == nil)
	}
	return tooLate(err)
}

// checkTransaction returns an error if the node is shutting down, or if its database has the legacy
// layout. That layout stores bare values without versions, so no bucket can be linearizable; see
// [kvd/replication.Pairs].
func (n *Node) checkTransaction() error {
	if n.draining.Load() {
		n.Counters.Refused.Add(1)
		return wire.ErrDraining
	}
	if !n.store.HasObjectLayout() {
		return n.store.NotLinearizable()
	}
	return nil
}
