package server

import (
	"testing"
	"testing/synctest"

	"kvd/replication/ring"
)

// A refusal is signalled only once, and the first peer that a removed node queries may itself be
// stale and still list it. The node must keep querying, or it would run forever.
func TestRemovedNodeQueriesAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		refused := make(chan struct{}, 1)
		refused <- struct{}{}
		queries := 0
		by := func() []ring.Member { return []ring.Member{{ID: "n2"}} }
		isRemoved := awaitRemoval(t.Context(), refused, by, func([]ring.Member) bool {
			queries++
			return queries == 3
		})
		if !isRemoved {
			t.Error("the node did not detect its removal")
		}
	})
}
