package daemon

import (
	"context"
	"errors"
	"log/slog"
	"sync"

	"kvd/cmd/kvd/door"
	"kvd/cmd/kvd/internal/cli"
)

// A node has doors: servers for clients of other protocols.

// openDoors takes their ports, which the node serves as soon as it serves at all.
func (s *serveSettings) openDoors(ctx context.Context, before *succession, n *servedNode,
	log *slog.Logger) error {
	if err := s.openHTTP(ctx, before, n, log); err != nil {
		return err
	}
	var err error
	if n.redis, err = s.redis.open(ctx, before, n, log, makeRedis); err == nil {
		n.memcached, err = s.memcached.open(ctx, before, n, log, makeMemcached)
	}
	if err != nil {
		err = errors.Join(err, n.closeDoors())
	}
	return err
}

// store is the node as its doors see it. Each has one of its own, and closes it.
func (n *servedNode) store() door.Store {
	if n.cluster != nil {
		return door.InCluster(n.cluster)
	}
	return door.Alone(n.node)
}

func (n *servedNode) startDoors() {
	if n.http != nil {
		n.http.Start()
	}
	for _, d := range n.tcpDoors() {
		d.Start()
	}
}

// drainDoors lets requests under way finish, for half of the time at most: some clients never do.
func (n *servedNode) drainDoors(ctx context.Context, log *slog.Logger) {
	ctx, cancel := cli.HalfDeadline(ctx)
	defer cancel()
	var all sync.WaitGroup
	drain := func(protocol string, shutdown func(ctx context.Context) error) {
		all.Go(func() {
			if err := shutdown(ctx); err != nil {
				log.Warn("aborted requests that did not finish before shutdown", "protocol",
					protocol, "error", err)
			}
		})
	}
	if n.http != nil {
		drain("HTTP", n.http.Shutdown)
	}
	for protocol, d := range n.tcpDoors() {
		drain(protocol, d.Shutdown)
	}
	all.Wait()
}

func (n *servedNode) closeDoors() error {
	var errs []error
	if n.http != nil {
		errs = append(errs, n.http.Close())
	}
	for _, d := range n.tcpDoors() {
		errs = append(errs, d.Close())
	}
	n.http, n.redis, n.memcached = nil, nil, nil // a node that has grown has closed them before
	return errors.Join(errs...)
}
