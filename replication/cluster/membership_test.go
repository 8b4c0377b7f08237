package cluster

import (
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
)

// The connections to a removed member stay open until it has been notified. If a second member is
// removed shortly afterwards, its connections must not close together with those of the first, or
// it never learns of its removal.
func TestRemovedMemberIsNotifiedBeforeDisconnect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex // the race detector does not see the ordering that synctest imposes
		var connected []string
		c := newMember(t, nil, Options{Placement: fixture.Placement(4, 3, 0),
			Members: func(members []ring.Member) {
				mu.Lock()
				defer mu.Unlock()
				connected = nil
				for _, m := range members {
					connected = append(connected, string(m.ID))
				}
				slices.Sort(connected)
			}})
		is := func(when string, want ...string) {
			t.Helper()
			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			if !slices.Equal(connected, want) {
				t.Errorf("%s: %v, want %v", when, connected, want)
			}
		}
		leave := func(n int) {
			c.replica.SetPlacement(fixture.Placement(n, 2, 0))
			c.membership.followMembers()
		}
		leave(3)
		time.Sleep(removalPause * 3 / 4)
		leave(2)
		is("when both are removed", "n1", "n2", "n3", "n4")
		time.Sleep(removalPause / 2)
		is("when the first was notified", "n1", "n2", "n3")
		time.Sleep(removalPause)
		is("when both were notified", "n1", "n2")
	})
}

// A node that was declared dead and returns after the members have forgotten it must report
// ErrGivenUp. It must not stop as if it had left and handed off its data.
func TestNodeDeclaredDeadDoesNotExitAsDecommissioned(t *testing.T) {
	for state, want := range map[ring.MemberState]error{ring.Full: ErrGivenUp, ring.Leaving: nil} {
		c := newMember(t, nil, Options{Self: "n4", Placement: fixture.Placement(4, 3, 0)})
		before := *c.placement()
		before.Members = slices.Clone(before.Members)
		before.Members[3].State = state
		c.core.Env.Place = fixture.Placement(3, 3, 0)
		c.replica.SetPlacement(c.core.Env.Place)
		c.core.Topology.Manager.FollowPlacement(&before)
		c.membership.followMembers()
		if got := <-c.Gone(); !errors.Is(got, want) {
			t.Errorf("%v: %v, want %v", state, got, want)
		}
	}
}
