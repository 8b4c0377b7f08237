package cli

import (
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/client"
)

// FirstNode is the name of a node that was by itself.
const FirstNode = "n1"

// ConvertToCluster has the node at --addr, if it is by itself, become the first of a cluster, and
// waits until it is. It returns the directory of the cluster's certificates, "" if the node was one
// of a cluster already.
func (env *Env) ConvertToCluster(ctx context.Context, agreed bool) (tls string, err error) {
	env.Client.step = CompactTimeout // the node looks at all its pairs before it answers
	defer func() { env.Client.step = 0 }()
	n, err := env.Connect(ctx)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, n.Conn.Close()) }()
	if n.InCluster {
		return "", nil
	}
	if !agreed {
		if _, err := n.Client().Grow(ctx, FirstNode, true); err != nil {
			return "", conversionError(n.Addr, err)
		}
		fmt.Fprintf(env.Stderr, "The standalone node at %s will be converted to %s, the first "+
			"member of a new cluster.\nA completed conversion cannot be undone.\n"+
			"In a cluster, all keys of a batch must share a {hash tag}, and scans return keys "+
			"partition by partition.\n", n.Addr, FirstNode)
		if err := env.Confirm(); err != nil {
			return "", err
		}
	}
	g, err := n.Client().Grow(ctx, FirstNode, false)
	if err != nil {
		return "", conversionError(n.Addr, err)
	}
	return g.Certificates, env.awaitConversion(ctx, n)
}

func conversionError(addr string, err error) error {
	if errors.Is(err, client.ErrFixedMembers) {
		return fmt.Errorf("cannot convert the standalone node at %s to a cluster: it runs an "+
			"older version; upgrade it first", addr)
	}
	return fmt.Errorf("cannot convert the node at %s to a cluster: %w", addr, err)
}

// reportConversion fails if the growth was given up.
func (env *Env) reportConversion(ctx context.Context, n *Connection) error {
	g, err := n.Client().Grow(ctx, FirstNode, true)
	switch {
	case err != nil: // it may be in its cluster by now
		return nil
	case !g.IsGrowing:
		return fmt.Errorf("the conversion of the node at %s was canceled", n.Addr)
	}
	waits := ""
	if g.Waits != "" {
		waits = "; waiting: " + g.Waits
	}
	fmt.Fprintf(env.Stderr, "converting: %s copied%s\n", display.Plural(g.Copied, "pair"), waits)
	return nil
}

// awaitConversion waits until a node that grows is one of a cluster.
func (env *Env) awaitConversion(ctx context.Context, n *Connection) error {
	const pause = 100 * time.Millisecond
	told := time.Now()
	for {
		_, err := n.Client().Ring(ctx)
		if err == nil {
			return nil
		}
		if time.Since(told) > ProgressInterval {
			told = time.Now()
			if err := env.reportConversion(ctx, n); err != nil {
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
