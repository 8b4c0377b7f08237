package redis

import (
	"context"
	"sync/atomic"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

// visitCounter counts the keys that its scans visit.
type visitCounter struct {
	frontend.Store
	visited atomic.Int64
}

func (s *visitCounter) ScanValues(ctx context.Context, lower, upper []byte, limit int, o client.ReadOptions,
	fn func(key []byte, v client.Values) error) error {
	return s.Store.ScanValues(ctx, lower, upper, limit, o, func(key []byte, v client.Values) error {
		s.visited.Add(1)
		return fn(key, v)
	})
}

// DBSIZE read up to 4,096 pages and long values of each collection.
func TestCountingKeysSkipsThePartsOfACollection(t *testing.T) {
	node := storetest.Node(t)
	store := &visitCounter{Store: frontend.Standalone(node)}
	c := dial(t, start(t, frontend.Options{Store: store, Node: node}, storetest.NewUsers(t)))
	c.addRanked("z", 0, 200, 2000)
	story(t, c, "SET k v => +OK\nDBSIZE => :2")
	if n := store.visited.Load(); n != 3 {
		t.Errorf("the scan has visited %d keys", n)
	}
}
