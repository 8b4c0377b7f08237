package executor

import (
	"cmp"
	"context"
	"errors"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/replication"
	"kvd/replication/client"
)

// This file runs commands on a standalone node, in native transactions; see the package comment.
// They are available only while the rule of the bucket, which sets its consistency policy, is
// linearizable. A view is a transaction that only reads, and an update may also write.

// transactBatch executes a prefix of b in a native transaction. If the disk has no room for all its
// writes, the first command runs alone, so that reads and deletes still succeed.
func (x *Executor) transactBatch(ctx context.Context, b frontend.Batch) error {
	err := b.Meter().Retry(ctx, b.Transact)
	if errors.Is(err, client.ErrDiskFull) && !frontend.IsInDoubt(err) && b.KeepFirst() {
		return x.transactBatch(ctx, b)
	}
	return err
}

// Transact runs do in a transaction of a standalone node, for frontend.Batch.Transact. It returns
// when the writes are durable. It may call do several times; only the last call takes effect. An
// error means that nothing was written unless frontend.IsInDoubt reports true for it.
func (x *Executor) Transact(ctx context.Context, o frontend.TxnOptions,
	do func(frontend.Txn) error) error {
	switch {
	case o.IsSlow: // it takes no lock, and is conditional on its reads instead
		return o.Meter.Retry(ctx, func() error {
			return x.runHere(ctx, jobOf(&frontend.Command{Options: o, Do: do}, true))
		})
	case o.IsReadOnly && o.Atomicity == frontend.AtomicityNone:
		return x.view(o.Meter, do)
	}
	limited := frontend.WithStoreTimeout(ctx)
	return x.node.Update(limited, func(t *replication.Txn) error {
		return x.runInTime(limited, t, o.Meter, do)
	})
}

func (x *Executor) view(meter *memory.Meter, do func(frontend.Txn) error) (err error) {
	viewErr := x.node.ViewBatch(func(t *replication.Txn) { err = x.runNative(t, meter, do) })
	return cmp.Or(viewErr, err)
}

// TryView runs reads for an event loop. A step that would wait for a disk fails with
// replication.ErrWouldBlock. TryView returns false if do fails or would have to wait for a sync;
// the caller then discards its results.
func (x *Executor) TryView(do func(frontend.Txn) error) bool {
	var err error
	isDurable := x.node.TryView(func(t *replication.Txn) { err = x.runNative(t, nil, do) })
	return isDurable && err == nil
}

// UpdateShared runs the commands of several clients of an event loop in one transaction. A step
// that would wait for a disk fails with replication.ErrWouldBlock. *callers is read for the metrics
// after do has returned.
func (x *Executor) UpdateShared(ctx context.Context, callers *int,
	do func(frontend.Txn) error) error {
	limited := frontend.WithStoreTimeout(ctx)
	return x.node.UpdateShared(limited, func(t *replication.Txn) (int, error) {
		err := x.runInTime(limited, t, nil, do)
		return *callers, err
	})
}

// runInTime calls runNative unless t has waited for the store's lock beyond the deadline of ctx.
func (x *Executor) runInTime(ctx context.Context, t *replication.Txn, meter *memory.Meter,
	do func(frontend.Txn) error) error {
	if deadline, _ := ctx.Deadline(); t.Now() > deadline.UnixMilli() {
		return context.DeadlineExceeded
	}
	return x.runNative(t, meter, do)
}

// runNative checks the rule again, because only the lock of an update keeps it from changing. A
// view may overlap a change, but the bucket is empty at that moment, so the view can miss only
// writes that began after it.
//
// It does not repeat do after memory.ErrShort, because transactBatch repeats the batch.
func (x *Executor) runNative(t *replication.Txn, meter *memory.Meter,
	do func(frontend.Txn) error) error {
	if !x.HasNativeTxns() {
		return client.ErrNotLinearizable
	}
	if meter != nil {
		t.SetReadMemory(meter)
	}
	// If --max-feature-level rules out sorted sets in pages, HeldTxn makes commands avoid them.
	if x.holdsLevel {
		return do(frontend.HeldTxn{Txn: t})
	}
	return do(t)
}
