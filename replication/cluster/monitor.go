package cluster

import (
	"context"
	"log/slog"

	"kvd/replication/internal/dynamo/gossip"
)

func (c *Cluster) logLiveness(o gossip.Change) {
	level := slog.LevelWarn
	if o.To == gossip.Alive {
		level = slog.LevelInfo
	}
	c.options.Logger.Log(context.Background(), level, "peer is "+o.To.String(),
		"node", string(o.ID), "before", o.From.String())
}

// logStaleUsers logs when the node starts or stops refusing clients for lack of the current users.
// It returns the argument for the next call.
func (c *Cluster) logStaleUsers(wasStale bool) (isStale bool) {
	isStale = c.node.Guard().Stale()
	switch {
	case isStale && !wasStale:
		c.options.Logger.Warn("refusing clients until this node has received the current users " +
			"from another member")
	case wasStale && !isStale:
		c.options.Logger.Info("received the current users")
	}
	return isStale
}
