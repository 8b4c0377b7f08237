package demo

import (
	"context"
	"slices"

	"kvd/netquic"
	"kvd/replication/client"
)

// directClient returns a client that reaches only the node at addr. An ordinary client sends all
// requests for a key to the same replica.
func (d *demo) directClient(addr string) *client.ClusterClient {
	c := client.NewClusterClient([]string{addr},
		func(string) (client.Caller, error) { return d.env.Caller(addr) }, netquic.ErrInDoubt)
	c.Timeout = d.env.Client.Timeout
	return c
}

// rotation sends each request of one client to the next running node, like a round-robin load
// balancer. It is not safe for concurrent use.
type rotation struct {
	nodes []*demoNode
	fixed *client.ClusterClient // if set, it takes all requests instead
	last  int                   // index of the node that received the last request
}

// newRotation returns a rotation over the current nodes, of which one must keep running.
func (d *demo) newRotation(worker int) *rotation {
	return &rotation{nodes: slices.Clone(d.nodes), last: worker}
}

func (r *rotation) next() *client.ClusterClient {
	if r.fixed != nil {
		return r.fixed
	}
	for {
		r.last = (r.last + 1) % len(r.nodes)
		if c := r.nodes[r.last].direct.Load(); c != nil {
			return c
		}
	}
}

// wasKilled reports whether the node that received the last request has been killed since.
func (r *rotation) wasKilled() bool {
	return r.fixed == nil && r.nodes[r.last].direct.Load() == nil
}

// get reads a key, and repeats the read if its node is killed meanwhile.
func (r *rotation) get(ctx context.Context, key string, o client.ReadOptions) (client.Values,
	error) {
	for {
		v, err := r.next().Get(ctx, []byte(key), o)
		if err == nil || !r.wasKilled() {
			return v, err
		}
	}
}
