package executor

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/localtxn"
)

// This file runs a command that only reads, on a snapshot of keys in any partitions. The node takes
// the snapshot; see package settled.

// hasVectors reports whether the store is a cluster that can read a cluster.Vector.
func (x *Executor) hasVectors() bool {
	return x.cluster != nil && x.cluster.Node().HasNewFeatures()
}

// onlyReads reports whether a snapshot of its declared keys suffices for c.
func onlyReads(c *frontend.Command) bool { return c.Options.IsReadOnly && !c.Options.IsScript }

// maxPageConflicts is how often a command may find that a large collection has changed since its
// snapshot, although it has held the keys.
const maxPageConflicts = 8

// snapshotAttempt says how a snapshot deals with writes to its keys; see cluster.Vector.
type snapshotAttempt struct {
	hold     uint64
	holdTime time.Duration
}

// runSnapshot executes a command for which onlyReads is true.
func (x *Executor) runSnapshot(ctx context.Context, c *frontend.Command) error {
	var a snapshotAttempt
	for range 1 + maxPageConflicts {
		began := time.Now()
		if err := x.trySnapshot(ctx, c, a); err != errConflict {
			return err
		}
		// An attempt may have ended long before its last page.
		a = snapshotAttempt{hold: rand.Uint64() | 1, holdTime: max(time.Since(began), 2*a.holdTime)}
	}
	return cluster.ErrContended
}

// trySnapshot makes one attempt. It fails with errConflict if the pages of a collection have
// changed.
func (x *Executor) trySnapshot(ctx context.Context, c *frontend.Command, a snapshotAttempt) error {
	v, err := x.takeSnapshot(ctx, c, a)
	if a.hold != 0 {
		defer x.endHold(c.Keys, a.hold)
	}
	if err != nil {
		return err
	}
	defer v.release()

	err = c.Options.Meter.Retry(ctx, func() error {
		v.begin()
		return c.Do(v)
	})
	if v.isBlocked {
		err = x.runWithPages(ctx, c, v)
	}
	if err != nil {
		budget.LeaseOf(ctx).Remove(v.vector.Bytes)
	}
	return err
}

// maxSnapshotKeys limits the keys of the snapshots in flight. A snapshot cannot be narrowed to fit
// the frontend.Window, so the rest of a burst waits before its timeout begins.
const (
	maxSnapshotKeys = 8192
	maxSnapshotTurn = 2 * time.Second
)

// timeoutFor returns the time for a request whose keys the node may have to process a few at a
// time.
func timeoutFor(keys int) time.Duration {
	const timePerKey = 250 * time.Microsecond
	return frontend.StoreTimeout + time.Duration(keys)*timePerKey
}

// awaitTurn acquires n of turns.
func (x *Executor) awaitTurn(ctx context.Context, turns *semaphore.Weighted, n int64) error {
	if turns.TryAcquire(n) {
		return nil
	}
	return turns.Acquire(ctx, n)
}

// takeSnapshot returns a view of the keys of c. It repeats the read as a client would.
func (x *Executor) takeSnapshot(ctx context.Context, c *frontend.Command, a snapshotAttempt) (
	*view, error) {
	turn := min(int64(len(c.Keys)), maxSnapshotKeys/4) // a huge one leaves room for others
	if err := x.awaitTurn(ctx, x.snapshotKeys, turn); err != nil {
		return nil, err
	}
	// One that waits for a locked key or a failed partition causes no load, and must not keep the
	// snapshots of other keys waiting.
	release := sync.OnceFunc(func() { x.snapshotKeys.Release(turn) })
	defer release()
	defer time.AfterFunc(maxSnapshotTurn, release).Stop()

	began := time.Now()
	deadline := began.Add(timeoutFor(len(c.Keys)))
	for pause := retryPause; ; pause = min(2*pause, 10*retryPause) {
		v := x.newView()
		for _, key := range c.Keys {
			v.list.AddKey(key)
		}
		v.vector.IsSnapshot = true
		v.vector.MaxBytes = maxReadBytes
		v.vector.OmitsValues = c.Options.IgnoresValues
		v.vector.Hold, v.vector.HoldTime = a.hold, a.holdTime

		err := v.fetch(ctx, deadline)
		if errors.Is(err, cluster.ErrContended) {
			return nil, err
		}
		isLate := time.Since(began) >= retryTimeout(err) || ctx.Err() != nil
		if err == nil || isLate {
			return v, err
		}
		time.Sleep(pause)
	}
}

// retryTimeout returns for how long a request is repeated that has had no effect. If its partition
// has no quorum, that is as long as for a plain request.
func retryTimeout(err error) time.Duration {
	switch {
	case has[*client.UnavailableError](err):
		return frontend.UnavailableTimeout
	case errors.Is(err, client.ErrOverloaded):
		return frontend.StoreTimeout / 2
	}
	return 0
}

// runWithPages executes a command that needs the pages of large collections. Those are read on the
// condition that their roots are still as in the snapshot, and otherwise it fails with errConflict.
func (x *Executor) runWithPages(ctx context.Context, c *frontend.Command, v *view) error {
	t := x.newEachKey(ctx, c.Options).connect()
	defer t.close()
	t.isOneKey = false
	t.isAtomic = true
	for i, key := range v.list.Keys {
		s := &v.vector.Values[i]
		k := t.entryOf(key)
		k.isRead, k.isLinearizable = true, true
		k.was = localtxn.Held{Value: s.Value, Version: s.Version, Expires: int64(s.Expires)}
		t.bytes += len(s.Value)
	}
	return c.Options.Meter.Retry(ctx, func() error { return t.attempt(c.Do) })
}

// endHold ends the hold of a snapshot, without waiting for that.
func (x *Executor) endHold(keys [][]byte, hold uint64) {
	v := &cluster.Vector{Deadline: time.Now().Add(frontend.StoreTimeout), Done: func(error) {}}
	v.Keys, v.IsSnapshot, v.Hold, v.EndsHold = keys, true, hold, true
	x.store.ReadVectors([]*cluster.Vector{v})
}
