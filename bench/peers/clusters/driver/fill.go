package driver

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// FillPrefix begins every key of a Fill, and no key of a workload. It opens a hash tag: only the
// part of a key between "{" and "}" determines its partition.
const FillPrefix = "{"

// Fill writes pairs with incompressible values. It writes atomic batches to all replicas. In each
// version of kvd that the benchmark compares, that is the fastest way to load data, and it leaves
// nothing for repair to do.
type Fill struct {
	Name       string // distinguishes the keys of different fills
	Pairs      int
	ValueBytes int
	Expires    time.Time
}

const (
	fillWriters = 16
	groupPairs  = 64 // pairs that share a hash tag, and so a partition
)

func (f *Fill) write(ctx context.Context, c *client.ClusterClient) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	var next atomic.Int64
	var writers sync.WaitGroup
	for writer := range fillWriters {
		writers.Go(func() {
			random := rand.NewChaCha8([32]byte{byte(writer)})
			for ctx.Err() == nil {
				first := int(next.Add(groupPairs)) - groupPairs
				if first >= f.Pairs {
					return
				}
				if err := f.writeGroup(ctx, c, first, random); err != nil {
					fail(err)
				}
			}
		})
	}
	writers.Wait()
	return context.Cause(ctx)
}

func (f *Fill) writeGroup(ctx context.Context, c *client.ClusterClient, first int,
	random *rand.ChaCha8) error {
	pairs := make([]client.Pair, min(groupPairs, f.Pairs-first))
	for i := range pairs {
		pairs[i].Key = fmt.Appendf(nil, "%s%s%09d}%02d", FillPrefix, f.Name, first, i)
		pairs[i].Value = make([]byte, f.ValueBytes)
		_, _ = random.Read(pairs[i].Value) // never fails
	}
	var batch kv.Batch
	for _, p := range pairs {
		batch.Put(p.Key, p.Value)
	}
	_, err := c.Apply(ctx, &batch, client.WriteOptions{Level: ring.All, Expires: f.Expires})
	return err
}
