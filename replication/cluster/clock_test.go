package cluster

import (
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A read at ONE bypasses the core, and judged expiry by the node's own clock. All nodes share the
// clock of the bubble, so the first is told that those of its peers differ.
func TestReadAtOneUsesTheTimeOfTheMajority(t *testing.T) {
	for _, shift := range []time.Duration{time.Hour, -time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			l := newLocalClusterWith(t, 3, func(int) lsm.Options { return lsm.Options{MemtableBytes: 1 << 20} },
				func(o *Options) {
					send := o.Send
					o.Send = func(to ring.NodeID, class uint8, msg []byte) bool {
						m, _ := env.DecodeMessage(msg)
						if m.Kind == env.MsgClock && m.Flags&env.FlagReply != 0 && to == o.Placement.Members[0].ID {
							m.Millis += uint64(shift.Milliseconds())
							msg = m.AppendTo(nil)
						}
						return send(to, class, msg)
					}
				})
			l.awaitBootstrap()
			off := l.nodes[0]
			write := wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v"), TTL: 2000, Level: ring.All}
			response, _ := off.Call(t.Context(), write.AppendTo(nil), nil)
			if _, err := wire.DecodeResponse(response); err != nil {
				t.Fatal(err)
			}
			read := wire.Op{Kind: wire.KindRead, Key: write.Key, Level: ring.One}
			for _, want := range []int{1, 0} {
				time.Sleep(1500 * time.Millisecond)
				response, isInline := off.TryCall(read.AppendTo(nil), nil)
				body, _ := wire.DecodeResponse(response)
				if a, err := wire.DecodeOpResponse(body, true); !isInline || err != nil || len(a.Values) != want {
					t.Errorf("peers %v ahead: %q, %v; want %d values", shift, a.Values, err, want)
				}
			}
			if got := time.Until(off.Node().Now()); (got - shift).Abs() > time.Second {
				t.Errorf("peers %v ahead: the node's time is %v ahead", shift, got)
			}
		})
	}
}
