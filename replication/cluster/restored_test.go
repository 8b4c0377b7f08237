package cluster

import (
	"errors"
	"strings"
	"testing"

	"kvd/lsm/vfs"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/peergate"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// A causal context from the original or from another copy would cover the writes of a copy that
// has the same incarnation.
func TestCopiesTakeNewIncarnations(t *testing.T) {
	fs := vfs.NewMem()
	original, db := clusterOn(t, fs, "original", 3)
	if err := db.Checkpoint("copy"); err != nil {
		t.Fatal(err)
	}
	restored, _ := clusterOn(t, fs, "copy", 3)
	last := original.replica.Incarnation()
	if got := restored.replica.Incarnation(); got < last+replica.IncarnationLead {
		t.Errorf("the copy has the incarnation %d, which a restart takes after %d", got, last)
	}
}

func TestCopySkipsRoundsButRestartDoesNot(t *testing.T) {
	fs := vfs.NewMem()
	_, db := clusterOn(t, fs, "original", 3)
	if err := errors.Join(db.Checkpoint("copy"), db.Close()); err != nil {
		t.Fatal(err)
	}
	restarted, _ := clusterOn(t, fs, "original", 3)
	restored, _ := clusterOn(t, fs, "copy", 3)
	a, b := restarted.replica.PromisedRound(7), restored.replica.PromisedRound(7)
	if a != 0 || b < cas.MarginRounds {
		t.Errorf("the original has promised round %d, and the copy round %d", a, b)
	}
}

func TestMembersOfDifferentBackupsAreRejected(t *testing.T) {
	early, late := env.Backup{Moment: 60, Parts: 3}, env.Backup{Moment: 120, Parts: 3}
	partial := env.Backup{Moment: 120, Parts: 2}
	alone := func(moment int64) env.Backup { return env.Backup{Moment: moment, Parts: 1} }
	for name, x := range map[string]struct {
		own, n2, n3 env.Backup
		isRecorded  bool   // the topology records the disk of n1
		remedy      string // "" if n3 is admitted
	}{
		"one backup":         {own: early, n2: early, n3: early},
		"uncoordinated":      {own: alone(1), n2: alone(2), n3: alone(3)},
		"an empty disk":      {own: early, n2: early},
		"the running member": {own: early, n2: late, n3: late, isRecorded: true},
		"a later backup": {own: early, n2: early, n3: late,
			remedy: "--node n3 --data DIR --at 1970-01-01T00:01:00Z"},
		"n3 missed the last backup": {own: partial, n2: partial, n3: early,
			remedy: "stop n1, n2, and"},
		"between two others": {n2: early, n3: late,
			remedy: "--node n2 --data DIR --at 1970-01-01T00:02:00Z"},
	} {
		c, _ := clusterOn(t, vfs.NewMem(), "data", 3)
		e := c.core.Env
		e.Copied = true
		e.NoteBackup("n1", x.own)
		if x.isRecorded {
			e.Place.Members[0].Disk = e.Config.Disk
		}
		call := func(id ring.NodeID, b env.Backup) string {
			return c.AdmitPeer(string(id), "", "", peergate.Claim{Cluster: c.id, Backup: b}.Encode())
		}

		if got := call("n2", x.n2); got != "" {
			t.Fatalf("%s: n2 is rejected: %s", name, got)
		}
		e.Link("n2").Up = true
		rejection, remedy := call("n3", x.n3), c.health().BackupRemedy
		isMixed := x.remedy != ""
		if (rejection == peergate.RejectBackup) != isMixed || (remedy != "") != isMixed ||
			!strings.Contains(remedy, x.remedy) {
			t.Errorf("%s: rejection %q, remedy %q", name, rejection, remedy)
		}
		if problem, _ := e.MixedBackups([]ring.NodeID{"n3"}); problem != "" {
			t.Errorf("%s: without n3: %s", name, problem)
		}
	}
}
