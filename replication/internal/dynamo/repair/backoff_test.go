package repair_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// Hinted handoff and anti-entropy back off from a node with a full disk. When it has space again,
// it receives the missed writes promptly and about once.
func TestRepairBacksOffFromFullNode(t *testing.T) {
	testform.Slow(t)
	for _, c := range []struct {
		name    string
		off     env.Switches
		maximum float64 // bytes sent once there is space, relative to the missed bytes
	}{
		{"all", env.Switches{Collect: true}, 1.5},
		{"hints", env.Switches{Trees: true, Collect: true}, 1.2},
		{"trees", env.Switches{Hints: true, Collect: true}, 2.2}, // both peers send
	} {
		t.Run(c.name, func(t *testing.T) {
			s := sim.QuietCluster(t, 3, c.off)
			full := s.Nodes[2]
			full.Disk.Full = true
			writeMissedKeys(t, s)
			sent := func() float64 { return repairTraffic(s) }
			before := sent()
			s.RunFor(time.Minute)
			wasted := sent() - before
			if wasted > 0.05 {
				t.Errorf("%.2f times the missed bytes were sent in a minute to a full node", wasted)
			}
			full.Disk.Full = false
			began, before := s.Net.Now(), sent()
			for i := 0; i < missedKeys; {
				if full.Has(fmt.Sprint("k", i)) {
					i++
				} else if s.RunFor(100 * time.Millisecond); s.Net.Now() > began+time.Minute {
					t.Fatalf("k%d is missing a minute after space was freed", i)
				}
			}
			took := s.Net.Now() - began
			s.RunFor(30 * time.Second)
			if again := sent() - before; again > c.maximum {
				t.Errorf("%.2f times the missed bytes were sent after space was freed", again)
			} else {
				t.Logf("sent %.4f times the missed bytes while full, and %.2f times in %v afterwards", wasted,
					again, took)
			}
		})
	}
}

// Repair data in flight to a node with stalled writes must not be sent again.
func TestInFlightRepairIsNotResent(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{Hints: true, Collect: true})
	slow := s.Nodes[2]
	slow.Disk.Full = true
	writeMissedKeys(t, s)
	for _, n := range s.Nodes[:2] {
		clear(repair.Backoffs(n.Core.Repair))
	}
	slow.Disk.Full, slow.Stalled = false, 20*time.Second
	before := repairTraffic(s)
	s.RunFor(time.Minute)
	if n := repairTraffic(s) - before; n > 2.2 { // both peers send
		t.Errorf("%.2f times the missed bytes were sent", n)
	}
	for i := range missedKeys {
		if !slow.Has(fmt.Sprint("k", i)) {
			t.Fatalf("k%d is missing", i)
		}
	}
}

const missedKeys, missedBytes = 2000, 1000

// writeMissedKeys writes the keys that the third node fails to store.
func writeMissedKeys(t *testing.T, s *sim.Cluster) {
	t.Helper()
	for i := range missedKeys {
		if _, err := s.Put(s.Nodes[i%2], fmt.Sprint("k", i), strings.Repeat("v", missedBytes), ring.Quorum,
			true); err != nil {
			t.Fatal(err)
		}
	}
}

// repairTraffic returns the bytes that the peers have sent to the third node, relative to the bytes
// that it missed.
func repairTraffic(s *sim.Cluster) float64 {
	n := uint64(0)
	for _, x := range s.Nodes[:2] {
		n += x.Core.Counts.HintBytesSent + x.Core.Counts.SyncBytesSent
	}
	return float64(n) / (missedKeys * missedBytes)
}
