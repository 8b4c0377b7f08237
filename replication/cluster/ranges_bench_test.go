package cluster

import (
	"fmt"
	"testing"

	"kvd/replication/client"
)

// BenchmarkLastKeys reads the last 20 keys of a hash tag at QUORUM, from three nodes in one process.
// The keys are written in a scattered order, so the last ones are spread over all levels.
func BenchmarkLastKeys(b *testing.B) {
	for _, keys := range []int{1000, 1_000_000} {
		b.Run(fmt.Sprint(keys), func(b *testing.B) {
			l := newLocalCluster(b, 3)
			l.awaitBootstrap() // its background work would be measured
			c, ctx, value := l.client(), b.Context(), make([]byte, 100)
			pairs := make([]client.Pair, 1000)
			for first := 0; first < keys; first += len(pairs) {
				for i := range pairs {
					n := int64(first+i) * 7919 % int64(keys)
					pairs[i] = client.Pair{Key: fmt.Appendf(nil, "chat/{room}%07d", n), Value: value}
				}
				if err := c.PutAll(ctx, pairs, client.WriteOptions{Level: client.All}, nil); err != nil {
					b.Fatal(err)
				}
			}
			want := fmt.Sprintf("chat/{room}%07d", keys-20)
			b.ReportAllocs()
			for b.Loop() {
				var last []byte
				err := c.Scan(ctx, []byte("chat/{room}"), []byte("chat/{room~"), 20,
					client.ReadOptions{Reverse: true}, func(key []byte, _ [][]byte) error {
						last = append(last[:0], key...)
						return nil
					})
				if err != nil || string(last) != want {
					b.Fatalf("the scan ends at %s: %v", last, err)
				}
			}
		})
	}
}
