package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/wire"
)

func TestHealthOfCluster(t *testing.T) {
	for _, c := range []struct {
		name string
		hurt func(v *clusterView)
		bad  severity
		says []string // parts of the lines, one for each
	}{
		{"nothing is wrong", func(*clusterView) {}, well, nil},
		{"a node is down", func(v *clusterView) { v.kill("n2") }, warning,
			[]string{"n2 does not respond: restart it; if it is permanently lost, run kvd node remove n2"}},
		{"two neighbours are down", func(v *clusterView) { v.kill("n2", "n3") }, critical,
			[]string{"too many replicas of 2 partitions are down (n2, n3)", "n2 does", "n3 does"}},
		{"most voters are down", func(v *clusterView) { v.kill("n1", "n3", "n5") }, critical,
			[]string{"replicas of 4 partitions are down", "n1 does", "n3 does", "n5 does", "cannot be changed"}},
		{"a dead node was given up", func(v *clusterView) {
			v.kill("n2")
			v.members.Members[1] = wire.MemberState{ID: "n2", State: "lost", Alive: "down"}
		}, well, nil},
		{"a disk is full", func(v *clusterView) {
			v.nodes["n4"].Engine.State = lsm.ErrDiskFull.Error()
		}, warning, []string{"n4 takes no writes (" + lsm.ErrDiskFull.Error() + "): free disk space"}},
		{"the state has the prefix that nodes send", func(v *clusterView) {
			v.nodes["n4"].Engine.State = "lsm: disk full"
		}, warning, []string{"n4 takes no writes (disk full): free disk space"}},
		{"two disks are full", func(v *clusterView) {
			v.nodes["n4"].Engine.State = lsm.ErrDiskFull.Error()
			v.nodes["n5"].Engine.State = lsm.ErrReadOnly.Error()
		}, critical, []string{"refuse writes (n4, n5)", "n4 takes no writes", "fix it, and restart the node"}},
		{"a node is reached by the others only", func(v *clusterView) {
			v.unasked("n3", netquic.ErrRefused)
		}, warning, []string{"n3 could not be queried, although n1 reports it as alive"}},
		{"the certificate of a node has expired", func(v *clusterView) {
			v.unasked("n3", &netquic.CertError{Fault: netquic.CertExpired})
		}, warning, []string{"n3 could not be queried, although n1 reports it as alive (" +
			(&netquic.CertError{Fault: netquic.CertExpired}).Error() + "): issue a valid certificate"}},
		{"whoever asks knows the key of one node", func(v *clusterView) {
			v.unasked("n2", fmt.Errorf("n2: %w", &netquic.PinMismatchError{}))
			v.unasked("n3", &netquic.UnknownServerError{})
		}, well, nil},
		{"a node is stopping", func(v *clusterView) { v.nodes["n2"].Draining = true }, warning,
			[]string{"n2 is shutting down"}},
		{"two neighbours are stopping", func(v *clusterView) {
			v.nodes["n2"].Draining, v.nodes["n3"].Draining = true, true
		}, critical, []string{"replicas of 2 partitions are down", "n2 is", "n3 is"}},
		{"a node is damaged, and the others have all", func(v *clusterView) {
			v.nodes["n2"].Engine.Damaged = 1
		}, warning, []string{"n2 has 1 corrupt SSTable: stop the node, delete everything in its data " +
			"directory except tls"}},
		{"a node is damaged, and another one may not have all", func(v *clusterView) {
			v.nodes["n2"].Engine.Damaged = 1
			v.kill("n4")
		}, warning, []string{"n4 does not respond", "keep its data directory"}},
		{"a node is damaged, and who tells it has not asked the others", func(v *clusterView) {
			v.nodes["n2"].Engine.Damaged, v.nodes["n4"].Cluster = 1, nil
		}, warning, []string{"keep its data directory"}},
		{"two neighbours are damaged", func(v *clusterView) {
			v.nodes["n2"].Engine.Damaged, v.nodes["n3"].Engine.Damaged = 1, 1
		}, warning, []string{"n2 has 1 corrupt SSTable: keep its", "n3 has 1 corrupt SSTable: keep its"}},
		{"all copies of something are damaged", func(v *clusterView) {
			for _, id := range []replication.NodeID{"n1", "n2", "n3"} {
				v.nodes[id].Engine.Damaged = 1
			}
		}, critical, []string{"restore a backup", "restore a backup", "restore a backup"}},
		{"the only copy is damaged", func(v *clusterView) {
			for i := range v.ring.Owners {
				v.ring.Owners[i] = v.ring.Owners[i][:1]
			}
			v.ring.Replicas, v.nodes["n2"].Engine.Damaged = 1, 1
		}, critical, []string{"restore a backup"}},
		{"two nodes do not hear each other", func(v *clusterView) {
			v.nodes["n1"].Cluster.Members[1].State = "down"
			v.nodes["n2"].Cluster.Members[0].State = "down"
		}, warning, []string{"n1 cannot reach n2", "n2 cannot reach n1"}},
		{"a node is refused", func(v *clusterView) {
			v.nodes["n1"].Cluster.Members[1].Refuses = true
		}, warning, []string{"n1 is rejected by n2"}},
		{"an id is used twice, as all see", func(v *clusterView) {
			for _, s := range v.nodes {
				s.Cluster.Members[4].Twins = []string{"10.0.0.1:7400", "10.0.0.2:7400"}
			}
		}, warning, []string{"two running nodes use the ID n5: stop one of them (10.0.0.1:7400, 10.0.0.2:7400)"}},
		{"hints pile up", func(v *clusterView) {
			v.nodes["n1"].Cluster.Members[1].Hints = 3e6
		}, warning, []string{"n1 stores " + grouped(3e6) + " hints for n2"}},
		{"moves are paused", func(v *clusterView) {
			v.members.Paused, v.members.Progress.Partitions = true, 7
		}, warning, []string{"kvd node resume"}},
		{"there are fewer copies than wanted", func(v *clusterView) { v.ring.Replicas = 4 }, warning,
			[]string{"each key is stored on 3 nodes, but the replication factor is 4"}},
		{"the node is of an older version", func(v *clusterView) { v.members = nil }, well, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			v := wellCluster()
			c.hurt(v)
			h := makeHealthReport(len(v.ring.Members), len(v.nodes), v.troubles())
			if h.Health != c.bad || len(h.Troubles) != len(c.says) {
				t.Fatalf("%s: %v", h.Health, h.Troubles)
			}
			for i, says := range c.says {
				if !strings.Contains(h.Troubles[i].String(), says) {
					t.Errorf("%q does not say %q", h.Troubles[i], says)
				}
			}
		})
	}
}

// TestTroublesOfNode: what a node tells of itself is worse when there is no other one.
func TestTroublesOfNode(t *testing.T) {
	free := int64(10 << 30)
	s := &nodeStatus{Backup: &backupStatus{Error: "no such bucket\x1b[2J"}}
	s.Engine.State, s.Engine.Damaged, s.DiskFreeBytes = lsm.ErrSuspended.Error(), 2, &free
	s.Engine.Levels[6].Bytes = 100 << 30
	s.Engine.Tier.IsAway, s.Engine.Restore = true, lsm.RestoreMetrics{Error: "no route", Failed: 3}
	alone := nodeTroubles(aloneTitle, s, time.Now())
	s.Cluster = &replication.Ring{Self: "n1"}
	inCluster := nodeTroubles("n1", s, time.Now())
	for i, says := range []string{"the node takes no writes (" + lsm.ErrSuspended.Error() + ")",
		"the node has 2 corrupt SSTables", "the object store of the node does not respond",
		"the backup that it is restoring (no route)", "3 SSTables of the backup",
		"the disk of the node has only 10.7 GB free for 107.4 GB of data", `(no such bucket\x1b[2J)`} {
		if !strings.Contains(alone[i].What, says) {
			t.Errorf("%q does not say %q", alone[i].What, says)
		}
		if bad := alone[i].Severity; (bad == critical) != (i < 5) {
			t.Errorf("%s: %s", alone[i].What, bad)
		}
	}
	for _, x := range inCluster {
		if x.Severity != warning {
			t.Errorf("in a cluster others make up for it: %s: %s", x.Severity, x.What)
		}
	}
	isShort := func() bool {
		return strings.Contains(fmt.Sprint(nodeTroubles("n1", s, time.Now())), "the disk of")
	}
	s.Engine.Tier.Bytes, s.Engine.Restore.Bytes = 50<<30, 20<<30
	if isShort() {
		t.Error("what is not on the disk counts")
	}
	if free = 1 << 30; !isShort() {
		t.Error("there is no room for a compaction, and nobody is told")
	}
}
