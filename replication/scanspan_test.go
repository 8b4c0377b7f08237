package replication

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"kvd/replication/client"
	"kvd/replication/wire"
)

// spanlessCaller is a node of a release whose pages do not span partitions.
type spanlessCaller struct {
	LocalCaller
	hasNewRing bool // as if an upgraded node had sent it
}

func (c spanlessCaller) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	op, _ := wire.DecodeOp(req)
	if op.LastPart != 0 {
		return wire.AppendError(dst, &wire.MessageError{Kind: op.Kind, Reason: "unknown flags"}, false), nil
	}
	resp, err := c.LocalCaller.Call(ctx, req, dst)
	if op.Kind == wire.KindRing && !c.hasNewRing {
		resp = bytes.Replace(resp, []byte(`"takes_spans":true`), []byte(`"takes_spans":false`), 1)
	}
	return resp, err
}

func (l *localCluster) spanlessClient(hasNewRing bool) *client.ClusterClient {
	c := client.NewClusterClient([]string{"node"}, func(string) (client.Caller, error) {
		return spanlessCaller{LocalCaller{l.nodes[0]}, hasNewRing}, nil
	}, nil)
	l.t.Cleanup(func() { _ = c.Close() })
	return c
}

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
func TestScanWithSpansEqualsScanOfSinglePartitions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLocalCluster(t, 5, switches{InitialLevel: true})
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
		want := list(l.spanlessClient(false), 0)
		if got := list(l.spanlessClient(true), 0); len(want) != 2303-deleted || !slices.Equal(got, want) {
			t.Errorf("older nodes return %d and %d keys", len(want), len(got))
		}
		for _, limit := range []int{0, 7, 500} {
			if got := list(c, limit); !slices.Equal(got, want) {
				t.Errorf("limit %d: the %d keys differ from the expected %d", limit, len(got), len(want))
			}
		}
	})
}

// BenchmarkScanSpans scans three nodes in one process, with and without spans.
func BenchmarkScanSpans(b *testing.B) {
	l := newLocalCluster(b, 3, switches{InitialLevel: true})
	clients := []*client.ClusterClient{l.spanlessClient(false), l.client()}
	for _, keys := range []int{3, 3000, 15_000, 200_000} {
		lower, upper := fmt.Append(nil, keys, "/"), fmt.Append(nil, keys, "0")
		putSeries(b, clients[1], string(lower), keys, 100)
		for _, limit := range []int{0, 50} {
			for i, c := range clients {
				b.Run(fmt.Sprintf("keys=%d/limit=%d/spans=%t", keys, limit, i == 1), func(b *testing.B) {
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
}
