package backup_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/backup"
	"kvd/lsm/tier"
)

func TestSecondDatabaseUnderAnotherNodeNameIsRefused(t *testing.T) {
	t.Parallel()
	a, b := checkpoints(t, 1)[0], checkpoints(t, 1)[0]
	s := newMemory()
	a.Node, b.Node, b.Moment = "users", "orders", a.Moment.Add(time.Minute)
	mustSave(t, s, a)
	if _, err := backup.Save(t.Context(), s, b, nil); err == nil || !strings.Contains(err.Error(), "another database") {
		t.Errorf("Save: %v", err)
	}
}

func TestShortListingOfFilesDoesNotPruneTheLastIntactBackup(t *testing.T) {
	states := checkpoints(t, 2)
	synctest.Test(t, func(t *testing.T) {
		s := newMemory()
		intact := mustSave(t, s, states[0])
		time.Sleep(day)
		broken := mustSave(t, s, states[1])
		delete(s.objects, broken.Files[len(broken.Files)-2].Object) // its manifest
		short := &filtered{s, func(_ string, all []tier.Object) []tier.Object {
			return slices.DeleteFunc(all, func(o tier.Object) bool { return strings.HasPrefix(o.Name, "files/") })
		}}
		if _, err := backup.Prune(t.Context(), short, 1); err == nil {
			t.Error("Prune trusts the listing")
		}
		time.Sleep(8 * day)
		mustPrune(t, s, 1)
		must(t, backup.Restore(t.Context(), s, intact, t.TempDir()+"/restored", nil))
	})
}

func TestRepeatedSaveChecksTheEarlierPart(t *testing.T) {
	t.Parallel()
	from, s := checkpoints(t, 1)[0], newMemory()
	delete(s.objects, mustSave(t, s, from).Files[0].Object)
	from.Again = true
	if _, err := backup.Save(t.Context(), s, from, nil); err == nil {
		t.Error("Save succeeds although a table is missing")
	}
}
