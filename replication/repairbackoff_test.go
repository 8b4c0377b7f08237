package replication

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/replication/internal/repair"
	"kvd/replication/ring"
)

// What a node with a full disk missed was sent to it again and again, by hints and because trees
// differed, as fast as it went. When there is room it gets that once, and soon.
func TestNodeThatTakesNothingIsLeftAlone(t *testing.T) {
	oneGoroutine(t)
	for _, c := range []struct {
		name string
		off  switches
		most float64 // of what it lacks, sent when there is room
	}{
		{"all", switches{Collect: true}, 1.5},
		{"hints", switches{Trees: true, Collect: true}, 1.2},
		{"trees", switches{Hints: true, Collect: true}, 2.2}, // by both others
	} {
		t.Run(c.name, func(t *testing.T) {
			s := quietCluster(3, c.off)
			full := s.nodes[2]
			full.disk.full = true
			s.missOut(t)
			sent := s.broughtToTheThird
			before := sent()
			s.net.Run(s.net.Now() + time.Minute)
			vain := sent() - before
			if vain > 0.05 {
				t.Errorf("%.2f times what it lacks was sent in a minute to a node that takes nothing", vain)
			}
			full.disk.full = false
			began, before := s.net.Now(), sent()
			for i := 0; i < missedKeys; {
				if full.has(fmt.Sprint("k", i)) {
					i++
				} else if s.net.Run(s.net.Now() + 100*time.Millisecond); s.net.Now() > began+time.Minute {
					t.Fatalf("k%d is missing a minute after there is room", i)
				}
			}
			took := s.net.Now() - began
			s.net.Run(s.net.Now() + 30*time.Second)
			if again := sent() - before; again > c.most {
				t.Errorf("then it got %.2f times what it lacked", again)
			} else {
				t.Logf("%.4f times what it lacked in vain, %.2f times in %v when there was room", vain,
					again, took)
			}
		})
	}
}

// What was on its way to a node whose writes had to wait was sent again every second.
func TestWhatIsOnItsWayIsNotSentAgain(t *testing.T) {
	oneGoroutine(t)
	s := quietCluster(3, switches{Hints: true, Collect: true})
	slow := s.nodes[2]
	slow.disk.full = true
	s.missOut(t)
	for _, n := range s.nodes[:2] {
		clear(repair.Inspect(&n.core.repair).Backoffs)
	}
	slow.disk.full, slow.stalled = false, 20*time.Second
	before := s.broughtToTheThird()
	s.net.Run(s.net.Now() + time.Minute)
	if n := s.broughtToTheThird() - before; n > 2.2 { // by both others
		t.Errorf("it was sent %.2f times what it lacked", n)
	}
	for i := range missedKeys {
		if !slow.has(fmt.Sprint("k", i)) {
			t.Fatalf("k%d is missing", i)
		}
	}
}

const missedKeys, missedBytes = 2000, 1000

// missOut writes what the third node does not take.
func (s *simulation) missOut(t *testing.T) {
	t.Helper()
	for i := range missedKeys {
		if _, err := s.put(s.nodes[i%2], fmt.Sprint("k", i), strings.Repeat("v", missedBytes), ring.Quorum,
			true); err != nil {
			t.Fatal(err)
		}
	}
}

// broughtToTheThird is what the others have sent it, in parts of what it missed.
func (s *simulation) broughtToTheThird() float64 {
	n := uint64(0)
	for _, x := range s.nodes[:2] {
		n += x.core.Counts.HintBytesSent + x.core.Counts.SyncBytesSent
	}
	return float64(n) / (missedKeys * missedBytes)
}
