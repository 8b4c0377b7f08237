package client

import (
	"context"
	"errors"
	"time"

	"kvd/replication/wire"
)

// A ClusterClient that was given one address may find a node by itself there. It asks that for
// values as it would ask a cluster. What only a cluster has is ErrNoCluster.

// errConverted ends a scan of all keys in their order.
var errConverted = errors.New(
	"the standalone node was converted to a cluster during the scan; start " +
		"the scan again")

// checkFor refuses a request that whoever is there could not do.
func (c *ClusterClient) checkFor(r *wire.Ring, op *wire.Op) error {
	switch {
	case !r.Alone:
		return op.Check()
	case op.Kind == wire.KindRead, op.Kind == wire.KindWrite, op.Kind == wire.KindBatch,
		op.Kind == wire.KindPage, op.Kind == wire.KindChange:
		return nil
	}
	c.forgetStandalone()
	return ErrNoCluster
}

// forgetStandalone has the next request find out anew whether there is a cluster.
func (c *ClusterClient) forgetStandalone() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ring != nil && c.ring.Alone {
		c.ring = nil
	}
}

// explainStandalone says why a node that was by itself does not know a request: it is of an older
// version, or one of a cluster by now.
func (c *ClusterClient) explainStandalone(ctx context.Context, deadline time.Time, r *wire.Ring,
	err error) error {
	if !r.Alone || !isUnsupported(err) {
		return err
	}
	c.forgetStandalone()
	if r, fetchErr := c.awaitRing(ctx, deadline, false); fetchErr == nil && !r.Alone {
		return errConverted
	}
	return errors.Join(ErrNoCluster, err)
}
