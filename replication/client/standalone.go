package client

import (
	"cmp"
	"context"
	"errors"
	"time"

	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A ClusterClient with a single seed may find a standalone node at that address. It then sends
// requests in the same form as to a cluster. Ring and Members fail with ErrNoCluster, by which
// programs recognize a standalone node. Internally the client has a placeholder ring for such a
// node, in which IsStandalone is set.

// errConverted aborts a scan of wire.AllKeys, a partition that only a standalone node has.
var errConverted = errors.New(
	"the standalone node was converted to a cluster during the scan; start " +
		"the scan again")

// checkFor returns an error if the cluster or standalone node that r describes cannot execute op.
func (c *ClusterClient) checkFor(r *wire.Ring, op *wire.Op) error {
	switch {
	case !r.IsStandalone && op.Txn != nil && !c.IsLocal:
		if spansPartitions(op) && !ring.HasNewFeatures(r.Level) {
			return op.Txn.CheckPartition()
		}
		return cmp.Or(op.Check(), op.Txn.CheckMessageSize())
	case !r.IsStandalone:
		return op.Check()
	case op.Kind == wire.KindTransact:
		return op.CheckStandalone()
	case op.Kind == wire.KindRead, op.Kind == wire.KindWrite, op.Kind == wire.KindBatch,
		op.Kind == wire.KindPage, op.Kind == wire.KindChange, op.Kind == wire.KindExplain,
		op.Kind == wire.KindMembers && op.Part == wire.AllKeys, op.Kind == wire.KindUsers,
		op.Kind == wire.KindJournal, op.Kind == wire.KindAwait, op.Kind == wire.KindSnapshot:
		// A standalone node serves these. A request for the members has AllKeys only if its caller
		// accepts such a node; see MembersOrSelf.
		return nil
	}
	// Only a cluster can execute op. The node may have become one since the client last asked.
	c.forgetStandalone()
	return ErrNoCluster
}

func spansPartitions(op *wire.Op) bool { return op.Txn != nil && op.Txn.Home != nil }

// forgetStandalone discards the placeholder ring of a standalone node, so that the next request
// checks whether the node has been converted to a cluster.
func (c *ClusterClient) forgetStandalone() {
	c.update(func(t *routingTable) {
		if t.ring != nil && t.ring.IsStandalone {
			t.ring = nil
		}
	})
}

// explainConversion returns errConverted if a request has failed with err because the standalone
// node that r describes has become a member since. Otherwise it returns err.
func (c *ClusterClient) explainConversion(ctx context.Context, deadline time.Time, r *wire.Ring,
	err error) error {
	if !r.IsStandalone || !sender.IsRejectedAsMalformed(err) {
		return err
	}
	c.forgetStandalone()
	// Fetch the ring once, without retries, to see whether the node is now a member.
	if r, fetchErr := c.awaitRing(ctx, deadline, false); fetchErr == nil && !r.IsStandalone {
		return errConverted
	}
	return err
}
