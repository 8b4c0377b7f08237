package replication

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
	return n.db.WithYield(ctx, func(step context.Context, worked time.Duration) {
		if !sender.IsUrgent(ctx, began, time.Now()) {
			n.background.YieldBulk(step, worked)
		}
	})
}

// isYieldingPage reports whether a response is a full page of a scan that may yield, which means
// that the node delays its pages in favor of other requests. A client allows that by setting the
// limit of the page to sender.YieldingLimit.
func isYieldingPage(req, resp []byte) bool {
	if len(resp) < wire.MaxPageBytes/4 { // responses lack the clocks that count toward a page
		return false
	}
	op, err := wire.DecodeOp(req)
	if err != nil || op.Limit != sender.YieldingLimit {
		return false
	}
	if op.LastPart != 0 { // a span of partitions has a format of its own
		return true
	}
	_, hasMore, err := wire.AdvancePage(&op, resp[1:])
	return err == nil && hasMore
}

// YieldPage delays the response to a full page, whose request began at the given time, if it
// belongs to a long scan.
func (n *Node) YieldPage(ctx context.Context, began time.Time, bytes int) {
	n.background.YieldPage(ctx, wire.DeadlineOf(ctx, wire.DefaultTimeout), bytes, time.Since(began))
}
