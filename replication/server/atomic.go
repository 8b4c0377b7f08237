package server

import (
	"context"
	"errors"
	"time"

	"kvd/replication/client"
	"kvd/replication/ring"
)

// A cluster that version 1.2 has bootstrapped from a member list has no rule for ring.Atomic, which
// is linearizable everywhere else. It gets that rule when its feature level rises, if the bucket is
// empty. That happens only once, because the topology does not distinguish a missing rule from an
// operator's later choice of siblings.

const atomicPause = time.Second // between two checks of the feature level

// addAtomicRule waits until the feature level rises, and then adds the rule. Every member is
// running at that moment, so the first one can act for all.
func (c *memberStartup) addAtomicRule(ctx context.Context, n *servedNode) {
	local := n.localClient(c.addr)
	defer local.Close()
	for lacksAtomic(n.cluster.Buckets()) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(atomicPause):
		}
		if !ring.HasNewFeatures(n.cluster.Ring().Level) {
			continue
		}
		if string(n.cluster.Members()[0].ID) != c.s.ID {
			return
		}

		err := makeAtomic(ctx, local)
		if _, isRefused := errors.AsType[*ring.ChangeError](err); isRefused {
			c.log.Warn("the bucket atomic is not linearizable, unlike in a new cluster", "reason",
				err, "to_change_it", "see: kvd bucket set --help")
		} else if err != nil {
			continue
		}
		return
	}
}

func lacksAtomic(buckets string) bool { return ring.WithAtomic(buckets) != buckets }

// makeAtomic makes the bucket linearizable, unless the operator has chosen otherwise.
func makeAtomic(ctx context.Context, cluster *client.ClusterClient) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute) // it scans all partitions
	defer cancel()
	m, err := cluster.Members(ctx, nil, false) // without a change, this is only a query
	if err != nil || !lacksAtomic(m.Buckets) || m.Settings.Sloppy().Has([]byte(ring.Atomic+"/")) {
		return err
	}
	change := ring.Change{Do: ring.Bucket, Bucket: ring.Atomic, Rule: "linearizable"}
	_, err = cluster.Members(ctx, &change, false)
	return err
}
