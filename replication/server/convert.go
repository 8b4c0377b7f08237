package server

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"time"

	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/ring"
)

// A standalone node is converted to the first member of a cluster when a second node is to be
// added. It copies its data to partitions while it serves, drains, and restarts as a member with
// the same address and key.

// errGrown ends the service of a node by itself whose data are those of a cluster's.
var errGrown = errors.New("the node is restarting as a cluster member")

// growWhileServing ends when ctx does, or when all is copied.
func (n *servedNode) growWhileServing(ctx context.Context) {
	const pause = 10 * time.Second
	for {
		err := n.node.Grow(ctx)
		if err == nil { // what can fail does while the node still serves
			_, err = netquic.FoundCluster(n.certificates, string(n.node.GrowsInto()))
		}
		switch {
		case err == nil:
			n.grown <- struct{}{}
			return
		case ctx.Err() != nil:
			return
		}
		n.log.Error("conversion to a cluster failed and will be retried", "error", err)
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
	}
}

// becomeMember makes the authority of the cluster, and the data those of its first node. The
// settings are those of such a node from then on.
func (s *settings) becomeMember(alone *servedNode, log *slog.Logger) error {
	id, tls := alone.node.GrowsInto(), s.ownCertificates()
	identity, err := netquic.FoundCluster(tls, string(id))
	if err != nil {
		return err
	}
	addr, err := addressOf(s.Listen, alone.server.Addr())
	if err != nil {
		return err
	}
	place, err := ring.NewPlacement(1, []ring.Member{{ID: id, Addr: addr}}, 1)
	if err != nil {
		return err
	}
	err = alone.node.BecomeMember(replication.ClusterOptions{Self: id, Placement: place,
		Replicas: defaultReplicas, Authority: uniqueAuthority(identity.ID())})
	if err != nil {
		return err
	}
	s.ID, s.TLS = string(id), tls
	_, port, err := net.SplitHostPort(alone.server.Addr().String())
	host, _, _ := net.SplitHostPort(s.Listen) // it was checked
	s.Listen = net.JoinHostPort(host, port)
	(&clusterNode{s: s, addr: addr, log: log}).markFounded()
	return err
}

// addressOf is where others find a node that listens there: by the name of its machine if it
// listens on all addresses of that.
func addressOf(listen string, at net.Addr) (string, error) {
	if !isAnyHost(listen) {
		return at.String(), nil
	}
	host, err := os.Hostname()
	if err != nil {
		return "", err
	}
	_, port, err := net.SplitHostPort(at.String())
	return net.JoinHostPort(host, port), err
}
