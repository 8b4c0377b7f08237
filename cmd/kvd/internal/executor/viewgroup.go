package executor

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/frontend"
)

// viewGroup executes the leading reads of a pipeline in a view. It ends before the first command
// that needs more, and leaves that to a group if it is the first. It implements frontend.Group.
type viewGroup struct {
	*view
	ctx    context.Context
	batch  frontend.Batch
	stride frontend.Stride
	began  time.Time
	// needsRefetch means that the reads must keep their order, but the bucket has no snapshots.
	needsRefetch bool
	isDone       bool
}

// newViewGroup returns nil unless b begins with reads of several keys.
func (x *Executor) newViewGroup(ctx context.Context, b frontend.Batch,
	s frontend.Stride) *viewGroup {
	if b.Len() < 2 || s.WithoutSnapshot > 0 || !x.hasVectors() || x.large.isFlooded() {
		return nil
	}
	// A narrow width means that the values are large, and a group reads those a few at a time.
	isOrdered := x.KeepsOrder()
	if s.Width < frontend.MaxConcurrent && (!isOrdered || s.Width == 1) {
		return nil
	}

	v := x.newView()
	v.list.MaxKeys = s.Width
	if s.Width == frontend.MaxConcurrent { // nothing is known about the values yet
		v.list.MaxKeys = cmp.Or(s.SnapshotKeys, frontend.MaxPipeline)
	}
	v.list.IsOrdered = isOrdered
	v.list.IsSnapshot = isOrdered && x.isLinearizable()
	isWhole := b.ListReads(&v.list)

	// A few reads before another command may share its round trip or its transaction instead.
	keys := len(v.list.Keys)
	isWorthwhile := keys > 0 && (isWhole || keys >= frontend.MaxConcurrent)
	if isOrdered {
		isWorthwhile = isWorthwhile || (keys > 1 && !x.mayPlanTransaction(b.Len(), s))
	} else if v.list.HasRepeatedTag && !x.isLinearizable() {
		isWorthwhile = false
	}
	if !isWorthwhile {
		v.release()
		return nil
	}
	return v.beginGroup(ctx, b, s, isOrdered)
}

// beginGroup returns the group for the reads that have been listed.
func (v *view) beginGroup(ctx context.Context, b frontend.Batch, s frontend.Stride,
	isOrdered bool) *viewGroup {
	v.vector.IsSnapshot = v.list.IsSnapshot
	if !isOrdered && v.list.HasRepeatedTag {
		v.vector.IsSnapshot = true
		v.vector.IsOptimistic = true // a group can keep the order of a hash tag without one
	}
	v.vector.MaxBytes = 2 * frontend.MaxBatchBytes
	v.group = viewGroup{view: v, ctx: ctx, batch: b, stride: s, began: time.Now(),
		needsRefetch: isOrdered && !v.list.IsSnapshot && len(v.list.Keys) > 1}
	return &v.group
}

// Start implements frontend.Group.
func (g *viewGroup) Start(w frontend.Waiter) { g.enqueue(g.ctx, g.deadline(), w) }

func (g *viewGroup) deadline() time.Time { return g.began.Add(firstReadTimeout) }

// TryFinish implements frontend.Group.
func (g *viewGroup) TryFinish() bool {
	return g.fetchErr == nil && !g.needsRefetch && g.vector.Bytes <= maxLoopBytes && g.run()
}

// run executes a prefix of the commands, and reports whether that is not empty.
func (g *viewGroup) run() bool {
	if !g.isDone {
		g.begin()
		g.isDone = g.batch.View(g.view)
	}
	return g.isDone
}

// Finish implements frontend.Group. It also fetches the keys, unless Start has done so.
func (g *viewGroup) Finish() (next frontend.Stride, slowest time.Duration) {
	defer g.release()
	if g.waiter == nil {
		_ = g.fetch(g.ctx, g.deadline()) // it sets fetchErr
	}
	if g.fetchErr == nil && g.needsRefetch && g.vector.Values[0].IsKnown {
		g.refetch()
	}
	if g.fetchErr == nil && g.run() {
		return g.nextStride(), time.Since(g.began)
	}

	// A first command that has waited in vain must not wait again.
	waited := time.Since(g.began)
	if g.fetchErr == nil && g.vector.Err != nil && g.vector.FailedAt == 0 &&
		!mayRepeat(g.vector.Err, true, waited) {
		g.batch.Command(0)
		g.batch.Complete([]error{g.vector.Err})
		return g.stride, waited
	}

	// The snapshot does not tell which key has made it fail, so the commands find that out one by
	// one. Each further snapshot could wait for the same partition.
	plan := (*group).planTransaction
	switch keys := len(g.list.Keys); {
	case g.fetchErr == nil:
		if g.list.IsSnapshot && g.isBlocked && g.stride.WithoutTxn == 0 {
			plan = (*group).planPagedReads
		}
		g.vector.Lease.Remove(g.vector.Bytes)
		clear(g.vector.Values)
	case g.list.IsSnapshot && frontend.IsTooLarge(g.fetchErr):
		g.stride.SnapshotKeys = max(keys/sequenceShrink, 1)
		g.stride.Width = min(g.stride.Width, g.stride.SnapshotKeys)
	case g.list.IsSnapshot:
		g.stride.WithoutSnapshot = keys
	}
	next, slowest = g.x.newPlannedGroup(g.ctx, g.batch, g.stride, plan).Finish()
	if g.list.IsSnapshot && next.SnapshotKeys > 0 {
		next.Width = min(next.Width, next.SnapshotKeys)
	}
	return next, waited + slowest
}

// refetch reads the keys again, and forgets those from the first one that has changed. Each
// remaining value was thus seen before all later ones were.
func (g *viewGroup) refetch() {
	first := slices.Clone(g.vector.Values)
	firstBytes := g.vector.Bytes
	defer g.vector.Lease.Remove(firstBytes)
	if g.fetch(g.ctx, time.Now().Add(firstReadTimeout)) != nil {
		return
	}

	hasChanged := false
	for i := range g.vector.Values {
		v := &g.vector.Values[i]
		hasChanged = hasChanged || !first[i].IsKnown || v.Version != first[i].Version ||
			v.Expires != first[i].Expires || !bytes.Equal(v.Value, first[i].Value)
		v.IsKnown = v.IsKnown && !hasChanged
	}
}

// nextStride has the width at which values like the last ones fit in a batch; see group.complete.
func (g *viewGroup) nextStride() frontend.Stride {
	known := 0
	for i := range g.vector.Values {
		if v := &g.vector.Values[i]; v.IsKnown {
			known++
			g.x.large.note(len(v.Value))
		}
	}
	width := min(known*frontend.MaxBatchBytes/max(g.vector.Bytes, 1), frontend.MaxPipeline)
	if width <= frontend.MaxConcurrent {
		width = max(width/2, 1)
	}

	next := g.stride
	next.Width = width
	if g.list.IsSnapshot {
		next.SnapshotKeys = width
	}
	return next
}
