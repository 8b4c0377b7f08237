package redis

import (
	"context"
	"errors"
	"net"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// clusterExecutor executes commands in a cluster, and in any non-linearizable bucket. A command
// reads its keys and writes on the condition that they are unchanged, and is retried otherwise. A
// single-key command is therefore atomic. A multi-key command is atomic for each key, but other
// clients may see one key changed before the next.
type clusterExecutor struct {
	store frontend.Store
	addr  net.Addr // the listening address of this front end
}

// describe returns the live nodes of the cluster, or nil on a standalone node.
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
