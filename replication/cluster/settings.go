package cluster

import (
	"context"
	"encoding/json"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Configure changes cluster-wide settings; an empty value removes one.
func (c *Cluster) Configure(ctx context.Context, changes ring.Settings) error {
	req, err := configureRequest(changes)
	if err != nil {
		return err
	}
	response, err := c.Call(ctx, req, nil)
	if err == nil {
		_, err = wire.DecodeResponse(response)
	}
	return err
}

func configureRequest(changes ring.Settings) ([]byte, error) {
	change, err := json.Marshal(ring.Change{Do: ring.Configure, Settings: changes})
	op := wire.Op{Kind: wire.KindMembers, Change: change}
	return op.AppendTo(nil), err
}
