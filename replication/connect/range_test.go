package connect_test

import (
	"errors"
	"fmt"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/connect"
)

// One key has siblings. The first attempt is interrupted, and the second runs with one node down.
func TestDeleteRangeCanBeRepeated(t *testing.T) {
	testform.Slow(t)
	nodes, ctx := startCluster(t, false), t.Context()
	c, err := connect.Config{Addrs: nodes.addrs, TLSDir: nodes.tls}.Dial(ctx)
	must(t, err)
	defer c.Close()
	key := func(i int) []byte { return fmt.Appendf(nil, "{t}%04d", i) }
	absent, err := c.Get(ctx, key(700), client.ReadOptions{Level: client.All})
	must(t, err)
	var pairs []client.Pair
	for i := range 1000 {
		pairs = append(pairs, client.Pair{Key: key(i), Value: []byte("v")})
	}
	must(t, c.PutAll(ctx, pairs, client.WriteOptions{Level: client.All}, nil))
	_, err = c.Put(ctx, key(700), []byte("sibling"), client.WriteOptions{Context: absent.Context})
	must(t, err)

	strict, interrupted := client.WriteOptions{Strict: true}, errors.New("interrupted")
	first, err := c.DeleteRangeFunc(ctx, key(1), key(999), strict, func(keys [][]byte) error {
		if string(keys[0]) != string(key(1)) {
			return interrupted
		}
		return nil
	})
	if first == 0 || !errors.Is(err, interrupted) || !errors.Is(err, client.ErrInDoubt) {
		t.Fatal(first, err)
	}
	nodes.stop[0]()
	second, err := c.DeleteRange(ctx, key(1), key(999), strict)
	must(t, err)
	left := ""
	must(t, c.Scan(ctx, key(0), key(1000), 2, client.ReadOptions{Reverse: true}, func(key []byte, _ [][]byte) error {
		left += string(key)
		return nil
	}))
	if first+second != 998 || left != "{t}0999{t}0000" {
		t.Errorf("%d and %d keys were deleted, and %s remain", first, second, left)
	}
	if _, err := c.DeleteRange(ctx, key(0), []byte{}, strict); !errors.Is(err, client.ErrBadRequest) {
		t.Errorf("an empty upper bound: %v", err)
	}
	if _, err := c.DeleteRange(ctx, nil, nil, strict); !errors.Is(err, client.ErrBadRequest) {
		t.Errorf("without a bound: %v", err)
	}
}
