package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/replication/client"
)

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
