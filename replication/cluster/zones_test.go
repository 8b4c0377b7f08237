package cluster

import (
	"bytes"
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
)

// distantCaller reaches a node after a delay. While the node is down, requests get no response.
type distantCaller struct {
	LocalCaller
	roundTrip time.Duration
	down      *atomic.Bool
}

func (d distantCaller) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if d.down.Load() {
		<-ctx.Done()
		return dst, ctx.Err()
	}
	time.Sleep(d.roundTrip)
	return d.LocalCaller.Call(ctx, req, dst)
}

// Two zones with two nodes each are 100 ms apart. In simulated time, a read that takes any time has
// left the zone of the client, whether as its request or as a message between nodes.
func TestReadsStayInTheZoneOfTheClient(t *testing.T) {
	testform.Slow(t)
	synctest.Test(t, func(t *testing.T) {
		const roundTrip, keys, home = 100 * time.Millisecond, 1000, "z0"
		place := fixture.Placement(4, 3, 2)
		l := newLocalClusterWith(t, 4, func(int) lsm.Options {
			return lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20}
		}, func(o *Options) {
			send := o.Send
			self, _ := place.Member(o.Self)
			o.Placement, o.Send = place, func(to ring.NodeID, class uint8, msg []byte) bool {
				if peer, _ := place.Member(to); peer.Zone == self.Zone {
					return send(to, class, msg)
				}
				msg = bytes.Clone(msg)
				time.AfterFunc(roundTrip/2, func() { send(to, class, msg) })
				return true
			}
		})
		l.place = place
		l.awaitBootstrap()
		callers := map[string]client.Caller{}
		for i, m := range place.Members {
			caller := distantCaller{LocalCaller{l.nodes[i]}, roundTrip, &l.down[i]}
			if m.Zone == home {
				caller.roundTrip = 0
			}
			callers[m.Addr] = caller
		}
		c := client.NewClusterClient([]string{place.Members[0].Addr},
			func(addr string) (client.Caller, error) { return callers[addr], nil }, nil)
		defer c.Close()
		var pairs []client.Pair
		for i := range keys {
			pairs = append(pairs, client.Pair{Key: fmt.Append(nil, "k", i), Value: []byte("v")})
		}
		if err := c.PutAll(t.Context(), pairs, client.WriteOptions{Level: ring.All}, nil); err != nil {
			t.Fatal(err)
		}
		read := func(what string, pairs []client.Pair) (local int) {
			var slowest time.Duration
			for _, p := range pairs {
				began := time.Now()
				if v, err := c.Get(t.Context(), p.Key, client.ReadOptions{Level: ring.One}); len(v.All) != 1 {
					t.Fatalf("%s: %s is %q: %v", what, p.Key, v.All, err)
				}
				if slowest = max(slowest, time.Since(began)); time.Since(began) < roundTrip {
					local++
				}
			}
			t.Logf("%s: %d of %d reads stayed in the zone; the slowest took %v", what, local, len(pairs), slowest)
			return local
		}
		if read("without a zone", pairs[:100]) > 90 {
			t.Error("the reads are local even without the option, so the test shows nothing")
		}
		c = client.NewClusterClient([]string{place.Members[0].Addr},
			func(addr string) (client.Caller, error) { return callers[addr], nil }, nil)
		defer c.Close()
		c.Zone = home
		if read("with a zone", pairs) < keys*99/100 {
			t.Error("too many reads have left the zone")
		}
		for i, m := range place.Members {
			l.down[i].Store(m.Zone == home)
		}
		read("after the zone has failed", pairs[:200])
	})
}
