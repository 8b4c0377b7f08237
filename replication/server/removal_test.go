package server

import (
	"testing"
	"testing/synctest"

	"kvd/replication/ring"
)

// A node that was given up is refused, and that is told once. Whoever it asked first had been given up
// as well and took it for a member: it ran on for ever.
func TestRemovedNodeQueriesAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		refused := make(chan struct{}, 1)
		refused <- struct{}{}
		asked := 0
		by := func() []ring.Member { return []ring.Member{{ID: "n2"}} }
		isOut := awaitRemoval(t.Context(), refused, by, func([]ring.Member) bool {
			asked++
			return asked == 3
		})
		if !isOut {
			t.Error("it takes itself for a member")
		}
	})
}
