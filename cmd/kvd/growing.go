package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// A node by itself becomes the first of a cluster when somebody wants to add a second one: it
// copies its data to partitions while it serves, stops for a moment, and goes on at the same
// address with the same key.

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

// freeBytes is what the disk that dir is on has free for kvd.
func freeBytes(dir string) (int64, error) {
	var disk unix.Statfs_t
	err := unix.Statfs(dir, &disk)
	return int64(disk.Bavail) * int64(disk.Bsize), err
}

// stopGrowing has a node by itself stay that.
func (p *program) stopGrowing(ctx context.Context, c *replication.Client, onlyPlan bool) error {
	err := c.StopGrowing(ctx, onlyPlan)
	if err != nil || onlyPlan {
		return err
	}
	_, err = fmt.Fprintln(p.stdout, "conversion canceled; the node remains standalone and "+
		"deletes the copied data")
	return err
}

// serveOn has a node that was by itself go on as the first of its cluster.
func (s *serveSettings) serveOn(ctx context.Context, db *lsm.DB, alone *servedNode, c *collector,
	h *health, log *slog.Logger) (err error) {
	if err := errors.Join(alone.closeDoors(), s.becomeMember(alone, log)); err != nil {
		return err
	}
	before := newSuccession()
	n, err := s.takePort(ctx, before, db, log)
	if err != nil {
		return err
	}
	if err := s.openDoors(ctx, before, n, log); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, n.closeDoors()) }()
	c.n.Store(n)
	h.opened(db, n.node)
	return s.live(ctx, n, h, log, func() {
		log.Info("converted to the first member of a cluster", "id", s.id, "listen",
			n.server.Addr().String(), "certificates", s.tls)
	})
}

// becomeMember makes the authority of the cluster, and the data those of its first node. The
// settings are those of such a node from then on.
func (s *serveSettings) becomeMember(alone *servedNode, log *slog.Logger) error {
	id, tls := alone.node.GrowsInto(), s.ownCertificates()
	identity, err := netquic.FoundCluster(tls, string(id))
	if err != nil {
		return err
	}
	addr, err := addressOf(s.listen, alone.server.Addr())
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
	s.id, s.tls = string(id), tls
	_, port, err := net.SplitHostPort(alone.server.Addr().String())
	host, _, _ := net.SplitHostPort(s.listen) // it was checked
	s.listen = net.JoinHostPort(host, port)
	(&clusterNode{s: s, addr: addr, log: log}).markFounded()
	return err
}

// ownCertificates is where the keys of a node are that was not told another place.
func (s *serveSettings) ownCertificates() string { return filepath.Join(s.data, "tls") }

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

// firstNode is the name of a node that was by itself.
const firstNode = "n1"

// found has the node at --addr, if it is by itself, become the first of a cluster, and waits until
// it is. It returns the directory of the cluster's certificates, "" if the node was one of a
// cluster already.
func (p *program) found(ctx context.Context, agreed bool) (tls string, err error) {
	p.client.step = compactTimeout // the node looks at all its pairs before it answers
	defer func() { p.client.step = 0 }()
	n, err := p.reach(ctx)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, n.conn.Close()) }()
	if n.inCluster {
		return "", nil
	}
	if !agreed {
		if _, err := n.client().Grow(ctx, firstNode, true); err != nil {
			return "", growRefused(n.addr, err)
		}
		fmt.Fprintf(p.stderr, "The standalone node at %s will be converted to %s, the first "+
			"member of a new cluster.\nA completed conversion cannot be undone.\n"+
			"In a cluster, all keys of a batch must share a {hash tag}, and scans return keys "+
			"partition by partition.\n", n.addr, firstNode)
		if err := p.confirm(); err != nil {
			return "", err
		}
	}
	g, err := n.client().Grow(ctx, firstNode, false)
	if err != nil {
		return "", growRefused(n.addr, err)
	}
	return g.Certificates, p.awaitGrowth(ctx, n)
}

// foundToJoin has a node by itself on this machine become the first of a cluster, if that is what a
// new node is to join. The certificates are where that node has them.
func (p *program) foundToJoin(ctx context.Context, s *serveSettings) error {
	if s.join == "" || s.tls != "" || s.isInvited() {
		return nil
	}
	addrs, _, err := parseJoin(s.join)
	isElsewhere := func(addr string) bool { return !netquic.IsLoopback(addr) }
	if err != nil || slices.ContainsFunc(addrs, isElsewhere) {
		return nil // it is told what is missing
	}
	if err := checkJoiner(s.data); err != nil {
		return err
	}
	p.client.addr, p.client.timeout = s.join, joinTry
	tls, err := p.found(ctx, true)
	if err != nil {
		return err
	}
	if tls == "" {
		return &usageError{
			fmt.Errorf("--tls is required, because the node at %s is a cluster member", s.join),
			"set --tls to the cluster's certificate directory; for a converted standalone node, " +
				"that is tls in its data directory"}
	}
	return s.takeCertificates(tls, addrs)
}

// checkJoiner refuses the data directory of a node that is to join if it has pairs.
func checkJoiner(data string) error {
	if err := checkDataDir(data); err != nil {
		return err
	}
	if !hasDatabase(data) {
		return nil
	}
	db, err := openOffline(data, true)
	if err != nil {
		return err
	}
	last, err := replication.PairsOf(db).Last()
	if err = errors.Join(err, db.Close()); err == nil && last != nil {
		err = &usageError{
			fmt.Errorf("cannot join a cluster: %s contains the data of a standalone node", data),
			"join with another --data directory; copy the keys with kvd export and kvd import"}
	}
	return err
}

// takeCertificates has a new node get what an invitation would bring it.
func (s *serveSettings) takeCertificates(from string, addrs []string) error {
	if s.id == "" {
		name, err := netquic.IssueNextNode(from)
		if err != nil {
			return err
		}
		s.id = name
	}
	s.tls = s.ownCertificates()
	if err := os.MkdirAll(s.tls, 0o700); err != nil {
		return err
	}
	file := filepath.Join(s.tls, s.id+".invite")
	defer os.Remove(file) // it has the key of the node
	if err := netquic.WriteInvitation(file, from, s.id, addrs); err != nil {
		return err
	}
	invitation, err := netquic.ReadInvitation(file)
	if err != nil {
		return err
	}
	return invitation.Unpack(s.tls)
}

func growRefused(addr string, err error) error {
	if errors.Is(err, client.ErrFixedMembers) {
		return fmt.Errorf("cannot convert the standalone node at %s to a cluster: it runs an "+
			"older version; upgrade it first", addr)
	}
	return fmt.Errorf("cannot convert the node at %s to a cluster: %w", addr, err)
}

// tellGrowth fails if the growth was given up.
func (p *program) tellGrowth(ctx context.Context, n *reachedNode) error {
	g, err := n.client().Grow(ctx, firstNode, true)
	switch {
	case err != nil: // it may be in its cluster by now
		return nil
	case !g.IsGrowing:
		return fmt.Errorf("the conversion of the node at %s was canceled", n.addr)
	}
	waits := ""
	if g.Waits != "" {
		waits = "; waiting: " + g.Waits
	}
	fmt.Fprintf(p.stderr, "converting: %s copied%s\n", plural(g.Copied, "pair"), waits)
	return nil
}

// awaitGrowth waits until a node that grows is one of a cluster.
func (p *program) awaitGrowth(ctx context.Context, n *reachedNode) error {
	const pause = 100 * time.Millisecond
	told := time.Now()
	for {
		_, err := n.client().Ring(ctx)
		if err == nil {
			return nil
		}
		if time.Since(told) > progressInterval {
			told = time.Now()
			if err := p.tellGrowth(ctx, n); err != nil {
				return err
			}
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pause):
		}
	}
}
