package replication

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Refusing the steps of accepted commands made their leader repeat them, and added to its load.
func TestOverloadedLeaderCompletesAcceptedCommands(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLocalClusterWith(t, 3, func(int) lsm.Options { return lsm.Options{MemtableBytes: 1 << 20} },
			func(o *ClusterOptions) { o.Buckets = ring.Atomic + "=linearizable" })
		l.awaitBootstrap()
		key := []byte("atomic/k")
		write := func(ctx context.Context, c *Cluster) error {
			response, _ := c.Call(ctx, (&wire.Op{Kind: wire.KindWrite, Key: key}).Encode(), nil)
			_, err := wire.DecodeAnswer(response)
			return err
		}
		for _, c := range l.nodes {
			c.HandleInvocations(func(invocation context.Context, _ time.Time, _ []byte) []byte {
				for c.core.Env.Admit() { // takes all places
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
