package executor

import (
	"context"
	"time"

	"kvd/cmd/kvd/internal/frontend"
)

// viewGroup executes the leading reads of a pipeline in a view. It ends before the first command
// that needs more, and leaves that to a group if it is the first. It implements frontend.Group.
type viewGroup struct {
	*view
	ctx    context.Context
	batch  frontend.Batch
	width  int
	began  time.Time
	isDone bool
}

// newViewGroup returns nil unless b begins with reads of several keys.
func (x *Executor) newViewGroup(ctx context.Context, b frontend.Batch, width int) *viewGroup {
	// A narrow width means that the values are large, and a group reads those a few at a time.
	if b.Len() < 2 || width < frontend.MaxConcurrent || !x.hasVectors() || x.large.isFlooded() {
		return nil
	}

	v := x.newView()
	v.list.MaxKeys = width
	if width == frontend.MaxConcurrent { // nothing is known about the values yet
		v.list.MaxKeys = frontend.MaxPipeline
	}
	// A few reads before another command share its round trip instead.
	isWhole := b.ListReads(&v.list)
	isWorthwhile := isWhole || len(v.list.Keys) >= frontend.MaxConcurrent
	if !isWorthwhile || len(v.list.Keys) == 0 || (v.list.HasRepeatedTag && !x.isLinearizable()) {
		v.release()
		return nil
	}

	v.vector.IsSnapshot = v.list.HasRepeatedTag
	v.vector.IsOptimistic = v.vector.IsSnapshot // a group can keep the order without one
	v.vector.MaxBytes = 2 * frontend.MaxBatchBytes
	v.group = viewGroup{view: v, ctx: ctx, batch: b, width: width, began: time.Now()}
	return &v.group
}

// Start implements frontend.Group.
func (g *viewGroup) Start(w frontend.Waiter) { g.enqueue(g.ctx, g.deadline(), w) }

func (g *viewGroup) deadline() time.Time { return g.began.Add(firstReadTimeout) }

// TryFinish implements frontend.Group.
func (g *viewGroup) TryFinish() bool {
	return g.fetchErr == nil && g.vector.Bytes <= maxLoopBytes && g.run()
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
func (g *viewGroup) Finish() (next int, slowest time.Duration) {
	defer g.release()
	if g.waiter == nil {
		_ = g.fetch(g.ctx, g.deadline()) // it sets fetchErr
	}
	if g.fetchErr == nil && g.run() {
		return g.nextWidth(), time.Since(g.began)
	}

	// A first command that has waited in vain must not wait again.
	waited := time.Since(g.began)
	if g.fetchErr == nil && g.vector.Err != nil && g.vector.FailedAt == 0 &&
		!mayRepeat(g.vector.Err, true, waited) {
		g.batch.Command(0)
		g.batch.Complete([]error{g.vector.Err})
		return g.width, waited
	}

	if g.fetchErr == nil {
		g.vector.Lease.Remove(g.vector.Bytes)
		clear(g.vector.Values)
	}
	next, slowest = g.x.newGroup(g.ctx, g.batch, g.width).Finish()
	return next, waited + slowest
}

// nextWidth returns how many values like the last ones fit in a batch; see group.complete.
func (g *viewGroup) nextWidth() int {
	known := 0
	for i := range g.vector.Values {
		if v := &g.vector.Values[i]; v.IsKnown {
			known++
			g.x.large.note(len(v.Value))
		}
	}
	fitting := known * frontend.MaxBatchBytes / max(g.vector.Bytes, 1)
	if fitting <= frontend.MaxConcurrent {
		return max(fitting/2, 1)
	}
	return min(fitting, frontend.MaxPipeline)
}
