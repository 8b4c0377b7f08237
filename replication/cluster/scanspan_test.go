package cluster

import (
	"cmp"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"kvd/replication/client"
	"kvd/replication/ring"
)

func putSeries(t testing.TB, c *client.ClusterClient, prefix string, keys, valueBytes int) {
	pairs, value := make([]client.Pair, keys), make([]byte, valueBytes)
	for i := range pairs {
		pairs[i] = client.Pair{Key: fmt.Append(nil, prefix, i), Value: value}
	}
	if err := c.PutAll(t.Context(), pairs, client.WriteOptions{Level: client.All}, nil); err != nil {
		t.Fatal(err)
	}
}

// Spans must not change the keys or their order, on which cursors depend.
func TestScanWithSpansKeepsTheOrderOfPartitions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLocalCluster(t, 5, switches{})
		c := l.client()
		putSeries(t, c, "small", 2000, 300)
		putSeries(t, c, "{tag}", 300, 1000)
		putSeries(t, c, "large", 3, 300<<10)
		deleted, err := c.DeleteRange(t.Context(), []byte("small10"), []byte("small15"), client.WriteOptions{})
		if err != nil || deleted != 555 {
			t.Fatal(deleted, err)
		}
		list := func(c *client.ClusterClient, limit int) (keys []string) {
			for cursor := []byte{}; cursor != nil; {
				cursor, err = c.ScanPage(t.Context(), nil, nil, cursor, limit, client.ReadOptions{},
					func(key []byte, _ client.Values) error {
						keys = append(keys, string(key))
						return nil
					})
				if err != nil {
					t.Fatal(err)
				}
			}
			return keys
		}
		var want []string
		for prefix, keys := range map[string]int{"small": 2000, "{tag}": 300, "large": 3} {
			for i := range keys {
				if key := fmt.Sprint(prefix, i); key < "small10" || key >= "small15" {
					want = append(want, key)
				}
			}
		}
		slices.SortFunc(want, func(a, b string) int {
			return cmp.Or(cmp.Compare(ring.PartitionOf([]byte(a)), ring.PartitionOf([]byte(b))), cmp.Compare(a, b))
		})
		for _, limit := range []int{0, 7, 500} {
			if got := list(c, limit); !slices.Equal(got, want) {
				t.Errorf("limit %d: the %d keys differ from the expected %d", limit, len(got), len(want))
			}
		}
	})
}

// BenchmarkScanSpans scans three nodes in one process.
func BenchmarkScanSpans(b *testing.B) {
	l := newLocalCluster(b, 3, switches{})
	c := l.client()
	for _, keys := range []int{3, 3000, 15_000, 200_000} {
		lower, upper := fmt.Append(nil, keys, "/"), fmt.Append(nil, keys, "0")
		putSeries(b, c, string(lower), keys, 100)
		for _, limit := range []int{0, 50} {
			b.Run(fmt.Sprintf("keys=%d/limit=%d", keys, limit), func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					err := c.Scan(b.Context(), lower, upper, limit, client.ReadOptions{},
						func([]byte, [][]byte) error { return nil })
					if err != nil {
						b.Fatal(err)
					}
				}
			})
		}
	}
}
