package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/web"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/ring"
)

// The server would do without, unnoticed.
var (
	_ netquic.Deferrer = (*replication.Node)(nil)
	_ netquic.Starter  = (*replication.Cluster)(nil)
)

// servedNode is what listens: a node by itself, or one of a cluster.
type servedNode struct {
	db        *lsm.DB // of a node by itself
	server    *netquic.Server
	node      *replication.Node
	pin       netquic.Pin
	http      *web.Door                // nil when switched off
	redis     tcpDoor                  // likewise
	memcached tcpDoor                  // likewise
	cluster   *replication.Cluster     // nil for a node by itself
	identity  *netquic.ClusterIdentity // likewise
	peers     *netquic.Peers
	hello     string // for whoever has started it

	backups *nodeBackups

	grown        chan struct{} // a node by itself is to go on as one of a cluster
	certificates string        // the directory of those, absolute

	log       *slog.Logger                // of a node by itself
	dismissed chan error                  // why this node is no member any more, as others say
	beside    []func(ctx context.Context) // what goes on while it serves
}

func addClusterFlags(cmd *cobra.Command, s *serveSettings) {
	f := cmd.Flags()
	for _, x := range []struct {
		to         *string
		name, does string
	}{
		{&s.id, "id", "name of this node in its cluster; it makes a new one without --join or " +
			"--cluster"},
		{&s.join, "join", "join the cluster of the nodes at these addresses, host:port,..., or " +
			"by an invitation, a file"},
		{&s.replace, "replace", "with --join: take the place of this node, which leaves"},
		{&s.advertise, "advertise", "where other nodes and clients find this one, host:port, if " +
			"not at --listen"},
		{&s.advertiseClients, "advertise-clients", "where clients find it, host:port, if " +
			"elsewhere than other nodes do"},
		{&s.zone, "zone", "of a node that joins: what fails together with it"},
		{&s.cluster, "cluster", "make a new cluster of these nodes, the same on all: " +
			"id=host:port[@zone][*weight],..."},
		{&s.buckets, "buckets", "of a new cluster: what becomes of concurrent writes, by the " +
			"first part of the key: NAME=lww|siblings,..."},
	} {
		f.StringVar(x.to, x.name, "", x.does)
		setting(f, x.name)
	}
	f.IntVar(&s.weight, "weight", 0, "of a node that joins: its share of the data, relative to "+
		"others (default 1)")
	f.IntVar(&s.replicas, "replicas", 0, "of a new cluster: nodes that hold each key, as soon as "+
		"there are so many (default 3)")
	addTLSFlag(cmd, &s.tls)
	setting(f, "weight", "replicas")
}

// inCluster reports whether the node is one of a cluster.
func (s *serveSettings) inCluster() bool {
	return s.id != "" || s.join != "" || s.cluster != "" || s.tls != ""
}

// checkCluster checks the flags of a node of a cluster.
func (s *serveSettings) checkCluster() error {
	if !s.inCluster() {
		if s.replicas != 0 || s.buckets != "" || s.replace != "" || s.zone != "" ||
			s.weight != 0 || s.advertise != "" || s.advertiseClients != "" {
			return usagef("--replicas, --buckets, --replace, --zone, --weight and --advertise " +
				"are for nodes of a cluster: --id, --join or --cluster is missing")
		}
		return nil
	}
	if s.join != "" && s.cluster != "" {
		return usagef("--cluster makes a new cluster and --join joins one: give one of them")
	}
	if s.cluster != "" && (s.advertise != "" || s.zone != "" || s.weight != 0) {
		return usagef("--cluster says where nodes are found, and their zones and weights: leave " +
			"--advertise, --zone and --weight out")
	}
	if s.replace != "" && s.join == "" {
		return usagef("--replace is for a node that joins: --join is missing")
	}
	for flag, addr := range map[string]string{"advertise": s.advertise,
		"advertise-clients": s.advertiseClients} {
		if addr == "" {
			continue
		}
		if err := checkAddress(flag, addr); err != nil || isAnyHost(addr) {
			return cmp.Or(err, usagef("%s %q: must be host:port that others can use", flag, addr))
		}
	}
	if s.weight < 0 || s.replicas < 0 || s.replicas > replication.MaxReplicas {
		return usagef("--weight must be 1 or more, --replicas 1 to %d", replication.MaxReplicas)
	}
	_, err := policiesOf(s.buckets)
	return err
}

// checkOrigin refuses a node of a cluster that could not come to any.
func (s *serveSettings) checkOrigin() error {
	if !s.inCluster() {
		return nil
	}
	if s.tls == "" {
		return usagef("--tls is missing: the directory of the cluster's certificates")
	}
	hasData := hasDatabase(s.data)
	if !hasData && s.join == "" {
		if _, err := ring.CheckRules(s.buckets); err != nil {
			return err
		}
	}
	if s.cluster != "" {
		if s.id == "" {
			return usagef("--id is missing: which of the nodes in --cluster is this one?")
		}
		if _, _, err := s.placement(); err != nil {
			return err
		}
		return s.checkAuthority()
	}
	switch {
	case s.isInvited():
		_, _, err := parseJoin(s.join)
		return err
	case hasData && s.id != "" && s.join == "":
		return nil // if the database is still empty, the node bootstraps and creates the CA
	case hasData:
		return s.checkAuthority() // all else the directory knows
	case s.join != "":
		if _, _, err := parseJoin(s.join); err != nil {
			return err
		}
		return s.checkAuthority()
	case s.id == "":
		return s.needsCluster("")
	}
	return s.checkFounding("")
}

// needsCluster refuses a node that does not know of any cluster. stored is whose data it has, "" if
// it has none.
func (s *serveSettings) needsCluster(stored replication.NodeID) error {
	if stored != "" {
		return &usageError{fmt.Errorf("%s belongs to %s, which does not know its cluster yet",
			s.data, stored), fmt.Sprintf("start it as before: with --join, or with --id %s and "+
			"--cluster", stored)}
	}
	return &usageError{fmt.Errorf("%s knows of no cluster", s.data),
		"to join one: --join HOST:PORT, with --id if it was a member before; to make a new one: " +
			"--id NAME"}
}

// isInvited reports whether the node joins by the file of an invitation.
func (s *serveSettings) isInvited() bool {
	_, err := os.Stat(s.join)
	return s.join != "" && err == nil
}

// settleCluster takes the directory of certificates to be the one in the data directory, if an
// invitation was put there or is about to be, and leaves open what a node of a cluster finds out
// later: where to listen.
func (s *serveSettings) settleCluster(isDefault func(name string) bool) {
	own := s.ownCertificates()
	_, err := os.Stat(filepath.Join(own, netquic.AuthorityCertFile))
	if s.tls == "" && (err == nil || s.isInvited()) {
		s.isImplied = !s.inCluster()
		s.tls = own
	}
	if s.inCluster() && isDefault("listen") {
		s.listen = ""
	}
	if s.inCluster() && isDefault("admin") && s.cluster == "" {
		s.admin = ""
	}
}

// listenAlone opens the port of a node by itself and makes the node behind it. Nothing is served
// before serve.
func (s *serveSettings) listenAlone(db *lsm.DB, log *slog.Logger) (*servedNode, error) {
	identity, err := netquic.EnsureIdentity(s.ownCertificates())
	if err != nil {
		return nil, err
	}
	n := &servedNode{db: db, pin: identity.Pin(), grown: make(chan struct{}, 1), log: log}
	if n.server, err = netquic.Listen(s.listen, netquic.Options{Identity: identity}); err != nil {
		return nil, err
	}
	o := s.nodeOptions(n, log)
	if n.certificates, err = filepath.Abs(s.ownCertificates()); err != nil {
		return nil, err
	}
	o.Certificates = n.certificates
	n.node = replication.NewNode(db, o)
	return n, nil
}

// wantsCertificates reports whether a node of a cluster lets clients in by certificate only.
func (s *serveSettings) wantsCertificates() bool {
	return !s.anyClient && !netquic.IsLoopback(s.listen)
}

func (s *serveSettings) nodeOptions(n *servedNode, log *slog.Logger) replication.NodeOptions {
	n.backups = &nodeBackups{n: n, data: s.data, tier: s.tier.store, log: log}
	n.beside = append(n.beside, func(ctx context.Context) { n.backups.run(ctx, s.backups) })
	return replication.NodeOptions{Version: version(), Backups: n.backups,
		Free:      func() (int64, error) { return freeBytes(s.data) },
		Transport: func() any { return n.server.Metrics() }}
}

// serve serves until the server is shut down. The end of ctx gives up what is under way.
func (n *servedNode) serve(ctx context.Context) error {
	ctx, stop := context.WithCancel(ctx)
	if n.cluster == nil {
		var beside sync.WaitGroup
		beside.Go(func() { n.growWhileServing(ctx) })
		beside.Go(func() { n.node.EmptyExpired(ctx) })
		for _, do := range n.beside {
			beside.Go(func() { do(ctx) })
		}
		err := n.server.Serve(ctx, n.node)
		stop()
		beside.Wait()
		return errors.Join(err, claimAgain(n.db))
	}
	ran := make(chan error, 1)
	go func() { ran <- n.cluster.Run(ctx) }()
	for _, do := range n.beside {
		go do(ctx)
	}
	err := n.server.Serve(ctx, n.cluster)
	stop()
	<-ran // it ends because it was told to
	return err
}

// gone yields when the node is no member of its cluster any more: nil if it has left, else why.
func (n *servedNode) gone() <-chan error {
	if n.cluster == nil {
		return nil
	}
	return n.cluster.Gone()
}
