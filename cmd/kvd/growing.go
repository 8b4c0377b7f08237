package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/server"
)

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
	addrs := (&clientSettings{addr: s.Join}).addrs()
	if slices.ContainsFunc(addrs, func(addr string) bool {
		return checkAddress("addr", addr) != nil || !netquic.IsLoopback(addr)
	}) {
		return nil // the caller reports that --tls is missing
	}
	if err := checkJoiner(s.Dir); err != nil {
		return err
	}
	p.client.addr, p.client.timeout = s.Join, 3*time.Second
	tls, err := p.found(ctx, true)
	if err != nil {
		return err
	}
	if tls == "" {
		return &usageError{
			Err: fmt.Errorf("--tls is required, because the node at %s is a cluster member",
				s.Join),
			Hint: "set --tls to the cluster's certificate directory; for a converted standalone " +
				"node, that is tls in its data directory"}
	}
	return s.takeCertificates(tls, addrs)
}

// checkJoiner refuses the data directory of a node that is to join if it has pairs.
func checkJoiner(data string) error {
	if err := server.CheckDataDir(data); err != nil {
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
			Err: fmt.Errorf("cannot join a cluster: %s contains the data of a standalone node",
				data),
			Hint: "join with another --data directory; copy the keys with kvd export and " +
				"kvd import"}
	}
	return err
}

// takeCertificates has a new node get what an invitation would bring it.
func (s *serveSettings) takeCertificates(from string, addrs []string) error {
	if s.ID == "" {
		name, err := netquic.IssueNextNode(from)
		if err != nil {
			return err
		}
		s.ID = name
	}
	s.TLS = filepath.Join(s.Dir, "tls")
	if err := os.MkdirAll(s.TLS, 0o700); err != nil {
		return err
	}
	file := filepath.Join(s.TLS, s.ID+".invite")
	defer os.Remove(file) // it has the key of the node
	if err := netquic.WriteInvitation(file, from, s.ID, addrs); err != nil {
		return err
	}
	invitation, err := netquic.ReadInvitation(file)
	if err != nil {
		return err
	}
	return invitation.Unpack(s.TLS)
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

// hasDatabase reports whether there is one, or one that is being restored.
func hasDatabase(dir string) bool {
	return slices.ContainsFunc([]string{"CURRENT", lsm.RestoringName}, func(name string) bool {
		_, err := os.Stat(filepath.Join(dir, name))
		return err == nil
	})
}
