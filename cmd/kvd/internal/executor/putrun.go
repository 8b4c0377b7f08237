package executor

import (
	"context"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// A bucket that is not linearizable has no transactions, so each write of an ordered pipeline would
// wait for a sync of its own. A standalone node can still store blind puts atomically, which makes
// a run of them one step.

func (g *group) mayRunPuts() bool {
	return g.x.cluster == nil && g.isOrdered && g.stride.WithoutTxn == 0 && g.batch.Len() > 1 &&
		g.commands[0].Options.IsPlain && !g.commands[0].Options.IsReadOnly
}

// runPuts executes the blind puts at the beginning of the batch, and returns their number. It
// returns 0 if the first command must run by itself.
func (g *group) runPuts() (done int) {
	var pairs []client.Pair
	var options client.WriteOptions
	isUsed := map[string]bool{}
	p := newPlainCommand(g)
	for i := range min(g.batch.Len(), frontend.MaxPipeline) {
		c := g.command(i)
		if !c.Options.IsPlain || c.Options.IsReadOnly || len(c.Keys) != 1 || !p.prepare(i) {
			break
		}
		// The request has distinct keys and one expiry, and returns no versions.
		op := &p.request.Op
		if i == 0 {
			options = p.key.options()
		}
		if isUsed[string(op.Key)] || !hasExpiry(op, options) || len(p.key.reports) > 0 {
			break
		}
		isUsed[string(op.Key)] = true
		pairs = append(pairs, client.Pair{Key: op.Key, Value: op.Value})
		p.reset()
	}
	if len(pairs) < 2 {
		return 0
	}

	ctx, cancel := context.WithTimeout(g.ctx, frontend.StoreTimeout)
	defer cancel()
	err := writeError(g.x.store.PutAll(ctx, pairs, options, nil))
	if err != nil && !frontend.IsInDoubt(err) {
		g.stride.WithoutTxn = len(pairs)
		return 0
	}
	for i := range pairs {
		g.errs[i] = err
	}
	return len(pairs)
}

// hasExpiry reports whether a write has the relative TTL of o, or like o no expiry.
func hasExpiry(op *wire.Op, o client.WriteOptions) bool {
	return op.Expires == 0 && time.Duration(op.TTL)*time.Millisecond == o.TTL
}
