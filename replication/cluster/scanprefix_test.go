package cluster

import (
	"slices"
	"testing"

	"kvd/cmd/kvprove/testnode"
	"kvd/replication/client"
)

func TestScanPrefix(t *testing.T) {
	keys := []string{"a", "a\xff", "a\xff\xff", "b", "{t}1", "{t}2", "\xff", "\xff\xff1"}
	var pairs []client.Pair
	single, _, _ := testnode.New(t)
	for _, key := range keys {
		pairs = append(pairs, client.Pair{Key: []byte(key), Value: []byte("v")})
		if err := single.Put(t.Context(), []byte(key), []byte("v"), client.Sync); err != nil {
			t.Fatal(err)
		}
	}
	ctx, _, c := scanCluster(t, pairs...)

	for prefix, want := range map[string][]string{"": keys, "a": keys[:3], "a\xff": keys[1:3], "c": nil,
		"{t}": keys[4:6], "\xff": keys[6:]} {
		var fromNode, fromCluster []string
		err := single.ScanPrefix(ctx, []byte(prefix), 0, func(key, _ []byte) error {
			fromNode = append(fromNode, string(key))
			return nil
		})
		if err != nil || !slices.Equal(fromNode, want) {
			t.Errorf("%q on a node: %q, %v", prefix, fromNode, err)
		}
		err = c.ScanPrefix(ctx, []byte(prefix), 0, client.ReadOptions{}, func(key []byte, _ [][]byte) error {
			if prefix != "" || slices.Contains(keys, string(key)) { // scanCluster adds keys of its own
				fromCluster = append(fromCluster, string(key))
			}
			return nil
		})
		if slices.Sort(fromCluster); err != nil || !slices.Equal(fromCluster, want) {
			t.Errorf("%q in a cluster: %q, %v", prefix, fromCluster, err)
		}
	}
}
