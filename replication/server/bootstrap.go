package server

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"time"

	"kvd/lsm/vfs"
	"kvd/netquic"
	"kvd/replication/cluster"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The first node of a cluster is the one that has created, or bootstrapped, it. If that node loses
// its disk, it has the same settings as on its very first start, and would bootstrap a second
// cluster under the same CA. Four things prevent that or contain it: the marker in the CA directory
// (bootstrapMarker), listening for the former cluster (awaitFormerCluster), a random cluster ID
// that clients compare (uniqueAuthority), and refusing clients if the former cluster calls later
// (cluster.Cluster.WatchesNonMembers). A node "calls" another one when it opens a peer
// connection to it, which it does only to the members of its own cluster.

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

// formerClusterWait is longer than the pause between two attempts of a node to reach a member.
const formerClusterWait = 4 * time.Second

// awaitFormerCluster listens, before bootstrapping, for a node that takes this one for its peer.
// If one calls, this node is a member that has lost its disk, and it joins the caller's cluster.
func (c *memberStartup) awaitFormerCluster(ctx context.Context) error {
	if _, port, _ := net.SplitHostPort(c.s.Listen); port == "0" {
		return nil // no other node can know the address
	}
	if err := c.listen(ctx); err != nil {
		return err
	}

	server := c.server
	watcher := callWatcher{make(chan string, 1)}
	c.server = nil
	c.log.Info("checking that no running cluster has this node as a member", "wait",
		formerClusterWait.String())
	wait, cancel := context.WithTimeout(ctx, formerClusterWait)
	defer cancel()

	_, err := server.StartPeers(netquic.PeerOptions{}, watcher)
	served := make(chan error, 1)
	go func() { served <- server.Serve(wait, watcher) }()
	select {
	case addr := <-watcher.callers:
		c.seeds = []string{addr} // a node with seeds joins their cluster
	case <-wait.Done():
	}

	cancel()
	if err = errors.Join(err, <-served, ctx.Err()); err != nil || c.seeds == nil {
		return err
	}

	c.log.Warn("this node is a member of a running cluster and has lost its data; it rejoins "+
		"that cluster instead of bootstrapping a new one", "address", c.seeds[0])
	if err := vfs.ReplaceFile(vfs.OS, c.s.rejoinMarker(), []byte(c.seeds[0])); err != nil {
		return err
	}
	c.isEmpty, err = cluster.ClaimJoiner(c.db, ring.NodeID(c.s.ID))
	return err
}

// rejoinMarker returns the path of the file with the address of a member that connected to this
// node before it bootstrapped. The file applies only while the database has no topology.
// Checkpoints and backups do not include it, and older versions ignore it.
func (s *settings) rejoinMarker() string { return filepath.Join(s.Dir, "rejoin") }

// resumeRejoin continues a rejoin of the former cluster that was interrupted by a restart.
func (c *memberStartup) resumeRejoin() error {
	addr, err := os.ReadFile(c.s.rejoinMarker())
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if len(addr) > 0 {
		c.seeds = []string{string(addr)}
	}
	return err
}

// callWatcher is a transport handler that rejects all requests and reports the addresses of the
// nodes that connect.
type callWatcher struct{ callers chan string }

var _ netquic.PeerGate = callWatcher{}

// AdmitPeer reports the address of a caller, unless one is waiting already, and admits it.
func (w callWatcher) AdmitPeer(_, addr, _ string, _ []byte) string {
	select {
	case w.callers <- addr:
	default:
	}
	return ""
}

func (callWatcher) Call(_ context.Context, _, dst []byte) ([]byte, error) {
	return wire.AppendError(dst, fmt.Errorf("the node is starting: %w", wire.ErrDraining)), nil
}

func (callWatcher) TryCall(_, dst []byte) ([]byte, bool) { return dst, false }
func (callWatcher) WatchesNonMembers() bool              { return true }
func (callWatcher) PeerClaim(string) []byte              { return nil }
func (callWatcher) HandlePeer(string, [][]byte)          {}
func (callWatcher) PeerUp(string)                        {}
func (callWatcher) PeerDown(string, error)               {}
func (callWatcher) PeerRefused(string, bool, error)      {}
func (callWatcher) PeerRejected(string, string)          {}
