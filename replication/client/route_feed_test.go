package client

import (
	"fmt"
	"testing"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestWatchersOfAPrefixSpreadOverTheNodes(t *testing.T) {
	r := &wire.Ring{Owners: make([][]int, ring.Partitions)}
	for part := range r.Owners {
		r.Owners[part] = []int{0, 1, 2}
	}
	for i := range 5 {
		r.Members = append(r.Members, wire.RingMember{Addr: fmt.Sprint("n", i), Zone: fmt.Sprint(i % 2)})
	}

	for zone, wantFirst := range map[string]int{"": 5, "1": 2} {
		first, second := map[string]bool{}, map[string]bool{}
		for range 1000 {
			c := NewClusterClient([]string{"n0"}, nil, nil)
			c.Zone = zone
			order := c.route(r, &wire.Op{Kind: wire.KindAwait, Key: []byte("a/")})
			addr := order.next()
			first[addr] = true
			if addr == "n1" {
				second[order.next()] = true
			}
			if again := c.route(r, &wire.Op{Kind: wire.KindJournal, Key: []byte("a/")}); again.next() != addr {
				t.Fatal("a watcher changes its node without a reason")
			}
			_ = c.Close()
		}
		if len(first) != wantFirst || len(second) != wantFirst-1 {
			t.Errorf("zone %q: watchers begin at %v, and leave n1 for %v", zone, first, second)
		}
	}
}
