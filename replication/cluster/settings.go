package cluster

import (
	"context"
	"encoding/json"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Settings returns the cluster-wide settings as this node knows them. The caller must not modify
// them.
func (c *Cluster) Settings() ring.Settings {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.core.Topology.Manager.Settings()
}

// Configure changes cluster-wide settings; an empty value removes one.
func (c *Cluster) Configure(ctx context.Context, changes ring.Settings) error {
	change, err := json.Marshal(ring.Change{Do: ring.Configure, Settings: changes})
	if err != nil {
		return err
	}
	op := wire.Op{Kind: wire.KindMembers, Change: change}
	answer, err := c.Call(ctx, op.AppendTo(nil), nil)
	if err == nil {
		_, err = wire.DecodeResponse(answer)
	}
	return err
}
