package server

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"

	"kvd/netquic"
	"kvd/replication/cluster"
	"kvd/replication/ring"
)

// A node with an ID, but with neither a member list nor seeds, bootstraps a cluster of one. It acts
// as the only node of a list (see discovery.go), and may also have to create the CA. If it loses
// its disk, it has the same settings as on its very first start. The marker in the CA directory
// (bootstrapMarker) then stops it before it has to rely on a member that calls.

// uniqueAuthority returns a value for ClusterOptions.Authority that gives a new cluster of one an
// ID of its own. The ID is then stored in the topology.
func uniqueAuthority(authority uint64) uint64 { return authority ^ rand.Uint64() }

// prepareBootstrap checks that a node without --join and --cluster may create a cluster, and
// creates the CA if the certificate directory is unused. stored is the owner of the data.
func (c *memberStartup) prepareBootstrap(stored ring.NodeID) error {
	s := c.s
	if s.ID == "" {
		return s.needsCluster(stored)
	}
	if stored == "" && isStandalone(c.db) {
		return &ConfigError{fmt.Errorf("%s contains the data of a standalone node", s.Dir),
			"to convert it to the first node of a cluster, start it without --id and --tls and " +
				"run: kvd node invite n2; to start an empty cluster, use another --data"}
	}
	if _, err := ring.CheckRules(s.Buckets); err != nil {
		return err
	}

	if err := s.checkBootstrap(string(stored)); err != nil {
		return err
	}
	if isUnused, _ := s.isUnused(); !isUnused {
		return nil
	}
	_, err := netquic.CreateAuthority(s.TLSDir)
	return err
}

// hasCertificate reports whether the node's certificate exists already. If not, no node of that
// name has run with this directory.
func (s *settings) hasCertificate() bool {
	_, err := os.Stat(filepath.Join(s.TLSDir, s.ID+".pem"))
	return err == nil
}

// awaitFormerCluster listens for members before a cluster of one is bootstrapped. If one calls,
// this node has lost its disk, and it joins the caller's cluster.
func (c *memberStartup) awaitFormerCluster(ctx context.Context) error {
	s := c.s
	s.Listen = cmp.Or(s.Listen, s.Advertise, DefaultListen)
	if _, port, _ := net.SplitHostPort(s.Listen); port == "0" {
		return nil // no other node can know the address
	}

	c.log.Info("checking that no running cluster has this node as a member", "wait",
		callerWait.String())
	member, _, err := c.awaitCluster(ctx, []ring.Member{{ID: ring.NodeID(s.ID)}}, false)
	if err != nil || member == "" {
		return err
	}

	c.log.Warn("this node is a member of a running cluster and has lost its data; it rejoins "+
		"that cluster instead of bootstrapping a new one", "address", member)
	c.seeds = []string{member}
	c.isEmpty, err = cluster.ClaimJoiner(c.db, ring.NodeID(s.ID))
	return err
}
