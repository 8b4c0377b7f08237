package redis

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/lsm/budget"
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
	if n := store.visited.Load(); n > 2+maxStandaloneCompanions+1 {
		t.Errorf("the scan has visited %d keys", n)
	}
}

// Each restart after the parts of a list left its pages charged, until the node refused the command.
func TestScansPassManyListsWithinMemory(t *testing.T) {
	const lists = 500
	node := storetest.Node(t)
	o := frontend.Options{Store: frontend.Standalone(node), Node: node, Memory: budget.NewMemory(32 << 20)}
	c := dial(t, start(t, o, storetest.NewUsers(t)))
	elements := strings.Repeat(" "+strings.Repeat("e", 100), 200)
	for i := range lists {
		story(t, c, fmt.Sprint("RPUSH list", i, elements, " => :200"))
	}
	story(t, c, fmt.Sprint("DBSIZE => :", lists))

	s := scanner{store: o.Store}
	for _, limit := range []int{1, 7, 10_000} {
		found := map[string]bool{}
		for at := new(scanPosition); at != nil; {
			var err error
			before := len(found)
			visit := func(key, _ []byte) { found[string(key)] = true }
			at, err = s.scan(t.Context(), at, o.Prefix(), limit, false, visit)
			if got := len(found) - before; err != nil || (at != nil && got != limit) {
				t.Fatalf("%d of %d keys: %v", got, limit, err)
			}
		}
		if len(found) != lists {
			t.Errorf("pages of %d keys have %d lists", limit, len(found))
		}
	}
}
