package redis

import (
	"context"
	"errors"
	"net"

	"kvd/cmd/kvd/door"
	"kvd/replication/client"
)

// clusterExecutor is the space of a cluster, and of any bucket without an order of its changes. There a
// command reads what it needs, and writes on condition that this is still so; else it is done
// again. So a command of one key is exact. One of several keys is so for each of them, but others
// may see one key changed and the next not yet.
type clusterExecutor struct {
	store door.Store
	addr  net.Addr // where this door is
}

// describe asks for the nodes that are up.
func (r *clusterExecutor) describe(ctx context.Context) (*cluster, error) {
	known, err := r.store.Ring(ctx)
	if errors.Is(err, client.ErrNoCluster) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return r.clusterOf(&known), nil
}
