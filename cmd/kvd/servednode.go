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
		{&s.id, "id", "name of this node in its cluster; a new node that has --id but neither " +
			"--join nor --cluster bootstraps a new cluster"},
		{&s.join, "join", "join a cluster, given the addresses of members (host:port,...) or an " +
			"invitation file"},
		{&s.replace, "replace", "with --join, name of the member that this node replaces; that " +
			"member is declared dead if it is down"},
		{&s.advertise, "advertise", "host:port at which other nodes and clients reach this node " +
			"(default: the --listen address)"},
		{&s.advertiseClients, "advertise-clients",
			"host:port at which clients reach this node (default: the --advertise address)"},
		{&s.zone, "zone",
			"failure domain (rack or availability zone) of this node, set when it joins"},
		{&s.cluster, "cluster", "bootstrap a cluster from this member list, which must be the " +
			"same on every node: id=host:port[@zone][*weight],..."},
		{&s.buckets, "buckets",
			"bucket rules of a new cluster: NAME=siblings|lww|linearizable,..."},
	} {
		f.StringVar(x.to, x.name, "", x.does)
		setting(f, x.name)
	}
	f.IntVar(&s.weight, "weight", 0,
		"this node's share of the data relative to other nodes, set when it joins (default 1)")
	f.IntVar(&s.replicas, "replicas", 0, "replication factor of a new cluster. A cluster "+
		"with fewer nodes than this number keeps fewer copies. With a factor of 3, a cluster "+
		"that starts with one node keeps one copy of each key until it has three nodes (default 3)")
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
			return usagef("--replicas, --buckets, --replace, --zone, --weight, --advertise and " +
				"--advertise-clients apply only to cluster members; add --id, --join or --cluster")
		}
		return nil
	}
	if s.join != "" && s.cluster != "" {
		return usagef("--cluster and --join cannot be combined: --cluster bootstraps a new " +
			"cluster, and --join joins an existing one")
	}
	if s.cluster != "" && (s.advertise != "" || s.zone != "" || s.weight != 0) {
		return usagef("--cluster already sets the address, zone and weight of each node; omit " +
			"--advertise, --zone and --weight")
	}
	if s.replace != "" && s.join == "" {
		return usagef("--replace requires --join")
	}
	for flag, addr := range map[string]string{"advertise": s.advertise,
		"advertise-clients": s.advertiseClients} {
		if addr == "" {
			continue
		}
		if err := checkAddress(flag, addr); err != nil || isAnyHost(addr) {
			return cmp.Or(err, usagef("%s %q: must be a host:port that other machines can "+
				"connect to, not a wildcard address", flag, addr))
		}
	}
	if s.weight < 0 || s.replicas < 0 || s.replicas > replication.MaxReplicas {
		return usagef("--weight must be at least 1, and --replicas must be between 1 and %d",
			replication.MaxReplicas)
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
		return usagef("--tls is required: the directory with the cluster's certificates and keys")
	}
	hasData := hasDatabase(s.data)
	if !hasData && s.join == "" {
		if _, err := ring.CheckRules(s.buckets); err != nil {
			return err
		}
	}
	if s.cluster != "" {
		if s.id == "" {
			return usagef("--id is required with --cluster: the name of this node in the list")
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
		return &usageError{
			fmt.Errorf("%s belongs to %s, which has not finished joining a cluster", s.data,
				stored),
			fmt.Sprintf("start the node as before: with --join, or with --id %s and --cluster",
				stored)}
	}
	return &usageError{fmt.Errorf("%s does not belong to a cluster", s.data),
		"to join a cluster, add --join HOST:PORT (and --id for a former member); to bootstrap a " +
			"new cluster, add --id NAME"}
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
