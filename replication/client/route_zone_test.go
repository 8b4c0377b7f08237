package client

import (
	"encoding/json"
	"testing"
	"testing/synctest"

	"kvd/replication/wire"
)

func TestRequestsPreferTheZoneOfTheClient(t *testing.T) {
	for _, test := range []struct{ zone, unreachable, key, want string }{
		{zone: "", key: "k", want: "a"},
		{zone: "east", key: "k", want: "b"},
		{zone: "east", unreachable: "b", key: "k", want: "d"},
		{zone: "north", unreachable: "c", key: "k", want: "a"},
		{zone: "unknown", key: "k", want: "a"},
		{zone: "east", key: "atomic/k", want: "a"},
	} {
		synctest.Test(t, func(t *testing.T) {
			var r wire.Ring
			encoded := scriptedRing(1, "a", "b", "c", "d")
			if err := json.Unmarshal(encoded[1:], &r); err != nil {
				t.Fatal(err)
			}
			r.Buckets = "atomic=linearizable"
			nodes, last := map[string]*scriptedNode{}, ""
			for i, zone := range []string{"west", "east", "north", "east"} {
				r.Members[i].Zone = zone
				addr := r.Members[i].Addr
				nodes[addr] = &scriptedNode{isUnreachable: addr == test.unreachable, respond: func(op wire.Op) []byte {
					last = addr
					return servesAll(encoded)(op)
				}}
			}
			text, _ := json.Marshal(r)
			encoded = append(encoded[:1], text...)
			c := scriptedClient(t, nodes, "a")
			c.Zone = test.zone
			for range 2 { // the first request finds out whether the node is down
				if _, err := c.Get(t.Context(), []byte(test.key), ReadOptions{Level: One}); err != nil {
					t.Fatal(err)
				}
			}
			if last != test.want {
				t.Errorf("%+v: the request went to %s", test, last)
			}
		})
	}
}
