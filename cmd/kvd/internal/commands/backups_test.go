package commands

import (
	"fmt"
	"testing"
	"time"

	"kvd/lsm/backup"
	"kvd/replication/ring"
)

// An incomplete backup is chosen only if it is requested by its time or no backup is complete. If
// an older one is chosen, the newer one is reported.
func TestLastBackup(t *testing.T) {
	at := func(hour int) time.Time { return time.Date(2026, 12, 24, hour, 0, 0, 0, time.UTC) }
	of := func(hour int, nodes ...string) backup.Backup {
		b := backup.Backup{Moment: at(hour)}
		for _, n := range nodes {
			b.Parts = append(b.Parts, backup.Part{Node: n, Members: []string{"n1", "n2"}})
		}
		return b
	}
	all := []backup.Backup{of(1, "n1"), of(3, "n1", "n2"), of(5, "n2"), of(7, "n1")}
	for _, c := range []struct{ until, chosen, newer int }{
		{0, 0, 0}, {1, 1, 0}, {2, 1, 0}, {3, 3, 0}, {4, 3, 0}, {5, 5, 0}, {6, 3, 5}, {7, 7, 0}, {8, 3, 7},
	} {
		hour := func(b *backup.Backup) int {
			if b == nil {
				return 0
			}
			return b.Moment.Hour()
		}
		chosen, newer := lastBackup(all, at(c.until))
		if hour(chosen) != c.chosen || hour(newer) != c.newer {
			t.Errorf("up to %d: chosen is %d, newer %d; want %+v", c.until, hour(chosen), hour(newer), c)
		}
	}
}

// The latest backup is found even if its time is far ahead of the client's clock.
func TestLatestBackupIgnoresTheClientsClock(t *testing.T) {
	all := []backup.Backup{{Moment: time.Now().AddDate(2, 0, 0)}, {Moment: time.Now().AddDate(1, 0, 0)}}
	if chosen, _ := lastBackup(all, time.Time{}); chosen != &all[1] {
		t.Errorf("chose %+v, not the backup that was saved last", chosen)
	}
}

func TestRuleDifferences(t *testing.T) {
	saved, _ := ring.ParseRules("a=lww,b=linearizable,c=lww")
	target, _ := ring.ParseRules("c=lww,d=lww")
	for prefix, want := range map[string]string{
		"":     "b:linearizable:true a:lww:true d:siblings:false ",
		"old-": "old-b:linearizable:true old-a:lww:true old-c:lww:true ",
		"d/":   "d:linearizable:false d:siblings:false ",
	} {
		got := ""
		for _, d := range ruleDifferences(saved, target, prefix) {
			got += fmt.Sprintf("%s:%v:%t ", d.bucket, d.saved, d.isRestored)
		}
		if got != want {
			t.Errorf("prefix %q: got %q, want %q", prefix, got, want)
		}
	}
}

func TestRestoreOfAClusterIgnoresAStandalonePart(t *testing.T) {
	b := &backup.Backup{Parts: []backup.Part{{Node: "node"}, {Node: "z1", Members: []string{"z1"}}}}
	for flag, want := range map[string]string{"": "[z1]", "node": "[node]"} {
		if got, err := partsToRead(b, flag); err != nil || fmt.Sprint(got) != want {
			t.Errorf("--node %q: got %v, %v, want %s", flag, got, err, want)
		}
	}
}
