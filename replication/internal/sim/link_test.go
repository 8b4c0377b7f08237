package sim

import (
	"strings"
	"testing"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

func TestWriteTakesRoundTripAndTransmissionTime(t *testing.T) {
	s := QuietCluster(t, 3, env.Switches{})
	s.SetLinks(60*time.Millisecond, 1e6)
	from, to := s.Nodes[0], s.Nodes[1]
	began, before := s.Net.Now(), from.sentTo(to)
	if _, err := s.Put(from, "k", strings.Repeat("v", 50_000), ring.All, true); err != nil {
		t.Fatal(err)
	}
	if took := s.Net.Now() - began; took < 110*time.Millisecond || took > 120*time.Millisecond {
		t.Errorf("the write took %v, want 60 ms, 50 ms for its bytes, and a sync", took)
	}
	if sent := from.sentTo(to) - before; sent/1000 != 50 || s.SentByKind[env.MsgWrite]/1000 != 100 {
		t.Errorf("%d bytes to one replica, %d in all writes", sent, s.SentByKind[env.MsgWrite])
	}
}

func TestBulkDataGetsTheBandwidthThatRequestsLeave(t *testing.T) {
	var l link
	l.enqueue(0, 100, env.ClassBulk)
	if wait := l.enqueue(10, 5, env.ClassRequest); wait != 5 {
		t.Errorf("a request leaves after %v, want 5ns", wait)
	}
	if wait := l.enqueue(10, 100, env.ClassBulk); wait != 195 {
		t.Errorf("further bulk data leaves after %v, want 195ns", wait)
	}
}
