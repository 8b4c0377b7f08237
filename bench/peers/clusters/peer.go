package main

import (
	"cmp"
	"context"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"
)

// peers are the values of -peers. Each function starts a store and returns its client.
var peers = map[string]func(*group) (bench.Target, error){
	"etcd":          startEtcd,
	"garage":        func(g *group) (bench.Target, error) { return startGarage(g, true) },
	"garage-nosync": func(g *group) (bench.Target, error) { return startGarage(g, false) },
	"nats":          startNATS,
	"redis":         startRedis,
}

// peer is a running store other than kvd. Its client runs in this process.
type peer struct {
	*group
	target bench.Target
}

// withPeer starts the turn's peer, calls use, and removes the peer.
func (t *turn) withPeer(ctx context.Context, use func(*peer) error) error {
	g, err := newGroup(ctx)
	if err != nil {
		return err
	}
	defer g.close()
	target, err := peers[t.name](g)
	if err == nil {
		err = use(&peer{g, target})
	}
	return cmp.Or(context.Cause(g.ctx), err)
}

func (p *peer) run(job driver.Job) (*bench.Result, error) {
	if e, ok := p.target.(*etcd); ok {
		e.serializable = job.ReadOne
	}
	return bench.Run(p.ctx, p.target, job.Spec())
}
