package node

import (
	"context"
	"time"

	"kvd/replication/internal/sender"
	"kvd/replication/wire"
)

// InBackground returns a context in which a backup, a scrub or a manual compaction yields to the
// requests of the node, for at most a quarter of the time until the deadline of ctx.
func (n *Node) InBackground(ctx context.Context) context.Context {
	began := time.Now()
	return n.db.Hooks().WithYield(ctx, func(step context.Context, worked time.Duration) {
		if !sender.IsUrgent(ctx, began, time.Now()) {
			n.background.YieldBulk(step, worked)
		}
	})
}

// YieldPage delays the response to a full page, whose request began at the given time, if it
// belongs to a long scan.
func (n *Node) YieldPage(ctx context.Context, began time.Time, bytes int) {
	n.background.YieldPage(ctx, wire.DeadlineOf(ctx, wire.DefaultTimeout), bytes, time.Since(began))
}
