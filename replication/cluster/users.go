package cluster

import (
	"context"
	"fmt"
	"time"

	"kvd/replication/access"
	"kvd/replication/internal/core"
	"kvd/replication/wire"
)

// memberUsers is the UsersStore of a cluster member.
type memberUsers struct{ c *Cluster }

func (m memberUsers) Policy() (*access.Policy, error) {
	m.c.core.Mutex.Lock()
	defer m.c.core.Mutex.Unlock()
	if u := &m.c.core.Topology.Users; !u.IsCurrent() || u.Guard().Stale() {
		// Clients retry this status on another node.
		return nil, fmt.Errorf("%w: %v", wire.ErrOverloaded, access.ErrStale)
	}
	return m.c.node.Guard().Policy(), nil
}

// Change runs the change in the control shard, the part of the core that handles the topology and
// the users (see Cluster), and waits for the outcome. It passes the change already decoded, because
// decoding a large one would hold up that shard.
func (m memberUsers) Change(ctx context.Context, change access.Change) (resp wire.UsersResponse,
	err error) {
	c := m.c
	left := min(time.Until(wire.DeadlineOf(ctx, wire.DefaultTimeout)), core.MaxRequestTime)
	if err := c.admission.checkServing(); err != nil {
		return resp, err
	}

	type outcome struct {
		resp wire.UsersResponse
		err  error
	}
	done := make(chan outcome, 1)
	c.loop.runInControl(func() {
		e := c.core.Env
		c.core.Topology.Users.Change(change, e.InnerDeadline(e.Now.Since+left),
			func(resp wire.UsersResponse, err error) { done <- outcome{resp, err} })
	})

	select {
	case o := <-done:
		return o.resp, o.err
	case <-c.loop.running.Done():
		return resp, fmt.Errorf("%w: the node stopped during the change", wire.ErrInDoubt)
	case <-ctx.Done():
		return resp, fmt.Errorf("%w: %v", wire.ErrInDoubt, ctx.Err())
	}
}
