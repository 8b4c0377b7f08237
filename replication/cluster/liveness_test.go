package cluster

import (
	"bytes"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
)

// A node logs when a peer becomes suspect, down or alive.
func TestLivenessChangesAreLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		place := fixture.Placement(3, 3, 0)
		var ids []ring.NodeID
		for _, m := range place.Members {
			ids = append(ids, m.ID)
		}
		var log bytes.Buffer
		db := testnode.OpenDB(t, "data", lsm.Options{})
		c := newMember(t, db, Options{Placement: place, Authority: 1,
			Logger: timeless(&log), Send: func(ring.NodeID, uint8, []byte) bool { return true }})
		stop := runMember(t, c)

		// The test generates the gossip of the other two nodes.
		began, rng := time.Now(), rand.New(rand.NewPCG(1, 2))
		say := func(id ring.NodeID, m *gossip.Membership) {
			m.Tick(time.Since(began))
			b := env.Message{Kind: env.MsgGossip, Cluster: c.id, Epoch: place.Epoch, Body: m.Gossip(nil, false)}
			c.HandlePeer(string(id), [][]byte{b.AppendTo(nil)})
		}
		second := gossip.New(ids[1], ids, 1, time.Second, rng)
		third := gossip.New(ids[2], ids, 1, time.Second, rng)
		live := func(seconds int, thirdTalks, secondHearsIt bool) {
			for range seconds {
				time.Sleep(time.Second)
				second.Heard(time.Since(began), ids[0])
				if secondHearsIt {
					second.Heard(time.Since(began), ids[2])
				}
				// The third node gossips first. Otherwise the node could evaluate between the two
				// messages, and see only that the second no longer suspects the third.
				if thirdTalks {
					say(ids[2], third)
				}
				say(ids[1], second)
			}
		}
		live(20, true, true)
		live(20, false, true)
		live(20, false, false)
		live(20, true, true)
		_ = stop()
		const want = `level=WARN msg="peer is suspect" node=n3 before=alive
level=WARN msg="peer is down" node=n3 before=suspect
level=INFO msg="peer is alive" node=n3 before=down
`
		if got := log.String(); got != want {
			t.Errorf("logged:\n%s\nwant:\n%s", got, want)
		}
		if err := db.Close(); err != nil {
			t.Error(err)
		}
	})
}
