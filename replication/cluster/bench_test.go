package cluster

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/replication/client"
	"kvd/replication/ring"
)

// BenchmarkCluster measures the cost of Core and Cluster without a network or a disk: three nodes
// in one process, 64 callers and 100-byte values.
func BenchmarkCluster(b *testing.B) {
	const keys, callers = 1000, 64
	for _, c := range []struct {
		name string
		r    ring.Level
		put  bool
	}{{"get-r1", ring.One, false}, {"get-r2", ring.Two, false}, {"put-w2", ring.Two, true}} {
		b.Run(c.name, func(b *testing.B) {
			l := newLocalCluster(b, 3)
			cluster := l.client()
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
			defer cancel()
			value := make([]byte, 100)
			key := func(i int) []byte { return fmt.Appendf(nil, "key%07d", i%keys) }
			for i := range keys {
				if _, err := cluster.Put(ctx, key(i), value, client.WriteOptions{Level: ring.All}); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportAllocs()
			b.ResetTimer()
			var next atomic.Int64
			var wg sync.WaitGroup
			for range callers {
				wg.Go(func() {
					for i := next.Add(1); i <= int64(b.N); i = next.Add(1) {
						var err error
						if c.put {
							_, err = cluster.Put(ctx, key(int(i)*7919), value, client.WriteOptions{Level: c.r})
						} else {
							_, err = cluster.Get(ctx, key(int(i)*7919), client.ReadOptions{Level: c.r})
						}
						if err != nil {
							b.Error(err)
						}
					}
				})
			}
			wg.Wait()
		})
	}
}
