package main

import (
	"errors"
	"strings"
	"testing"
	"time"

	"kvd/replication"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func (v *clusterView) eachHealth(change func(*replication.NodeHealth)) {
	for _, s := range v.nodes {
		change(s.Health)
	}
}

// kvd health said "all is well", or "reads and writes work", in each of these states.
func TestHealthNeedsEvidence(t *testing.T) {
	refused := errors.New("refused")
	for _, c := range []struct {
		name     string
		hurt     func(v *clusterView)
		bad      severity
		verified bool
		says     []string // a part of each line
	}{
		{"nothing is wrong", func(*clusterView) {}, well, true, nil},
		{"a node is empty", func(v *clusterView) { v.empty("n3") }, warning, true,
			[]string{"n3 is catching up, with 1 of 3 partitions complete (33%): wait"}},
		{"it knows how many keys it lacks", func(v *clusterView) {
			v.empty("n3")
			v.health("n3").CatchUp.Keys, v.health("n3").CatchUp.ExpectedKeys = 8200, 20000
		}, warning, true, []string{"and " + grouped(8200) + " of about " + grouped(20000) + " keys received (41%)"}},
		{"its source is down", func(v *clusterView) { v.empty("n3"); v.kill("n1") }, warning, false,
			[]string{"it may have the last copy", "restart n1, whose data it needs"}},
		{"the only replica is lost", func(v *clusterView) { v.health("n2").LostPartitions = 2 }, critical, false,
			[]string{"n2 started with an empty disk and was the only replica of 2 partitions"}},
		{"all nodes run an older version", func(v *clusterView) {
			for _, s := range v.nodes {
				s.Health = nil
			}
		}, well, false, nil},
		{"most replicas are empty", func(v *clusterView) { v.empty("n3", "n4") }, critical, false,
			[]string{"replicas of 2 partitions are catching up or unavailable (n3, n4)", "n3 is", "n4 is"}},
		{"only a peer says that a node is empty", func(v *clusterView) {
			v.nodes["n2"].Health, v.health("n1").PeersCatchingUp = nil, []ring.NodeID{"n2"}
		}, warning, true, []string{"n2 is catching up, according to n1"}},
		{"a node has restarted", func(v *clusterView) { v.health("n2").CatchUp.Unverified = 2 }, warning, true,
			[]string{"n2 is catching up after a restart, with 1 of 3 partitions checked"}},
		{"a node has missed writes", func(v *clusterView) { v.nodes["n1"].Cluster.Members[1].Hints = 7 },
			warning, true, []string{"n2 is catching up on missed writes, with 7 hints pending"}},
		{"a voter has a new disk", func(v *clusterView) { v.health("n2").VoteLost = true }, warning, true,
			[]string{"n2 has a new disk and cannot vote on topology changes yet"}},
		{"the voters change", func(v *clusterView) { v.health("n1").VotersChanging = true }, warning, true,
			[]string{"choosing its voters"}},
		{"an old version never votes", func(v *clusterView) {
			v.health("n1").VotersChanging, v.nodes["n2"].Health = true, nil
		}, well, true, nil},
		{"most votes are lost", func(v *clusterView) {
			v.eachHealth(func(h *replication.NodeHealth) { h.VoteLost = true })
		}, warning, true, []string{"run kvd node recover"}},
		{"all disks are restored copies", func(v *clusterView) {
			v.eachHealth(func(h *replication.NodeHealth) { h.VoteLost, h.DiskIsCopy = true, true })
		}, critical, false, []string{"run kvd node recover"}},
		{"no node reaches another", func(v *clusterView) {
			for _, s := range v.nodes {
				for i := range s.Cluster.Members {
					s.Cluster.Members[i].Connected = false
				}
			}
		}, critical, false, []string{"too many replicas of 5 partitions cannot reach each other"}},
		{"a read fails through one node", func(v *clusterView) { v.probes["n2"] = refused }, warning, false,
			[]string{"a quorum read through n2 failed (refused)"}},
		{"no read succeeds", func(v *clusterView) { v.probes = map[replication.NodeID]error{"n1": refused} },
			critical, false, []string{"a quorum read through n1 failed"}},
		{"a majority is known only by hearsay", func(v *clusterView) {
			v.unasked("n2", refused)
			v.unasked("n3", refused)
		}, warning, false, []string{"n2 could not be queried", "n3 could not be queried"}},
		{"a node knows that its clock is wrong", func(v *clusterView) { v.health("n2").ClockSkewSeconds = -90 },
			warning, false, []string{"the clock of n2 is 1m30s behind"}},
		{"it does not know", func(v *clusterView) { v.clocks["n2"] = clockReading{offset: 2 * time.Hour} },
			warning, false, []string{"the clock of n2 is 1h0m0s ahead of"}},
		{"a slow response is no skew", func(v *clusterView) {
			v.clocks["n2"] = readClock(v.now.Add(time.Hour), v.now, v.now.Add(8*time.Second))
		}, well, true, nil},
		{"replicas share a zone", func(v *clusterView) {
			for i, zone := range []string{"a", "a", "a", "b", "c"} {
				v.ring.Members[i].Zone = zone
			}
		}, warning, true, []string{`all replicas of 1 partition are in one zone ("a")`}},
		{"lost replicas are being restored", func(v *clusterView) {
			v.kill("n2")
			v.members.Members[1] = wire.MemberState{ID: "n2", State: "lost", Alive: "down"}
			v.members.Progress = ring.Progress{Partitions: 3, Copies: 3}
		}, warning, true, []string{"replicas of 3 partitions are being restored"}},
		{"a move is stuck", func(v *clusterView) {
			v.members.Progress = ring.Progress{Partitions: 3, Copies: 3}
			v.health("n1").StuckMoves = []replication.StuckMove{
				{Node: "n4", Cause: replication.StuckStoreFails, Partitions: 2}}
		}, warning, true, []string{"the move of 2 partitions is stuck because n4 cannot", "rebalancing 3"}},
		{"the latest backup lacks a node", func(v *clusterView) {
			v.nodes["n1"].Backup = &backupStatus{Incomplete: &v.now, Missing: []string{"n4"}}
		}, warning, true, []string{"is incomplete, without the data of n4"}},
		{"the members are unknown", func(v *clusterView) { v.members, v.membersErr = nil, refused },
			warning, true, []string{"the member list could not be read"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			v := reportingCluster()
			c.hurt(v)
			h := v.report()
			if h.Health != c.bad || h.Verified != c.verified || len(h.Troubles) != len(c.says) {
				t.Fatalf("%s, verified: %v: %v", h.Health, h.Verified, h.Troubles)
			}
			for i, says := range c.says {
				if !strings.Contains(h.Troubles[i].String(), says) {
					t.Errorf("%q does not say %q", h.Troubles[i], says)
				}
			}
			if said := (&healthError{h}).Error(); !c.verified && strings.Contains(said, "writes work") {
				t.Errorf("without evidence: %s", said)
			}
		})
	}
}

// A process at the address of a member counted as that member, whatever it was.
func TestHealthChecksWhoAnswers(t *testing.T) {
	for want, r := range map[string]*wire.Ring{
		"standalone":      nil,
		"n3 responds":     {Self: "n3", Cluster: "c"},
		"another cluster": {Self: "n2", Cluster: "other"},
		"recovery":        {Self: "n2", Cluster: "c", Generation: new(uint64(0))},
	} {
		s := new(nodeStatus)
		s.Cluster = r
		err := checkResponder(s, "n2", &wire.Ring{Cluster: "c", Generation: new(uint64(1))})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", want, err)
		}
	}
}
