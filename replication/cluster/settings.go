package cluster

import (
	"context"
	"encoding/json"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Configure changes cluster-wide settings; an empty value removes one.
func (c *Cluster) Configure(ctx context.Context, changes ring.Settings) error {
	change, err := json.Marshal(ring.Change{Do: ring.Configure, Settings: changes})
	if err != nil {
		return err
	}
	op := wire.Op{Kind: wire.KindMembers, Change: change}
	response, err := c.Call(ctx, op.AppendTo(nil), nil)
	if err == nil {
		_, err = wire.DecodeResponse(response)
	}
	return err
}
