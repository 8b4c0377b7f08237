package cluster

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Refusing the steps of accepted commands made their leader repeat them, and added to its load.
func TestOverloadedLeaderCompletesAcceptedCommands(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLocalClusterWith(t, 3, func(int) lsm.Options { return lsm.Options{MemtableBytes: 1 << 20} },
			func(o *Options) { o.Buckets = ring.Atomic + "=linearizable" })
		l.awaitBootstrap()
		key := []byte("atomic/k")
		write := func(ctx context.Context, c *Cluster) error {
			response, _ := c.Call(ctx, (&wire.Op{Kind: wire.KindWrite, Key: key}).Encode(), nil)
			_, err := wire.DecodeResponse(response)
			return err
		}
		for _, c := range l.nodes {
			c.HandleInvocations(func(invocation context.Context, _ time.Time, _ []byte) []byte {
				for range 2 * c.core.Env.Config.MaxPending { // as by the requests of other handlers
					c.core.Env.Admit(env.Origin{})
				}
				response, _ := c.Call(t.Context(), (&wire.Op{Kind: wire.KindRing}).Encode(), nil)
				if _, err := wire.DecodeResponse(response); err != nil {
					t.Errorf("an administrative request returns %v", err)
				}
				if err := write(t.Context(), c); !errors.Is(err, wire.ErrOverloaded) {
					t.Errorf("a new request returns %v, want ErrOverloaded", err)
				}
				if err := write(invocation, c); err != nil {
					t.Errorf("the handler's request returns %v", err)
				}
				return []byte("done")
			})
		}
		if got, err := l.nodes[0].Invoke(t.Context(), key, nil, true); string(got) != "done" {
			t.Errorf("got %q, %v", got, err)
		}
	})
}
