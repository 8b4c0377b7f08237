package backup_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/backup"
)

func TestPruneDeletesOnlyItsOwnObjects(t *testing.T) {
	all := checkpoints(t, 3)
	synctest.Test(t, func(t *testing.T) {
		s, hash := newMemory(), strings.Repeat("a", 64)
		foreign := map[string]string{
			"files/contracts/1.pdf":             "contract",
			"files/empty":                       "",
			"files/node/" + hash:                "named by its hash",
			"files/_clock/settings":             "",
			"files/a/b/" + hash + "-AAAAAAAA":   "of a location below this one",
			"index/20200101T000000Z-report":     "not empty",
			"pruned/roses.jpg":                  "",
			"pruned/20200102T000000Z":           "not empty",
			"backups/probe/results.csv":         "",
			"backups/19990101T000000Z/crm.json": `{"format":1}` + "\n{}\n",
			"backups/19990102T000000Z/erp.json": `[]`,
		}
		garbage := []string{"files/node/" + hash + "-AAAAAAAA", "files/gone/" + hash + "-AAAAAAAA.part123",
			"files/_clock/" + strings.Repeat("A", 26), "backups/probe/" + strings.Repeat("A", 26),
			"index/20200101T000000Z-node", "pruned/20200101T000000Z", "pruned/20200101T000000Z.part1",
			"backups/20200101T000000Z/node.json.part7"}
		for name, data := range foreign {
			s.objects[name] = object{[]byte(data), time.Now()}
		}
		for _, name := range garbage {
			s.objects[name] = object{nil, time.Now()}
		}
		for _, from := range all {
			mustSave(t, s, from)
		}

		// The objects that have the names of parts are unreadable, which delays the sweep by a week.
		if _, err := backup.Prune(t.Context(), s, 1); err == nil {
			t.Error("no error for an unreadable part")
		}
		for range 2 {
			time.Sleep(8 * day)
			if r := mustPrune(t, s, 1); r.Waiting != 0 {
				t.Errorf("%d bytes are to be deleted later", r.Waiting)
			}
		}

		checkListed(t, s, all[2])
		left := s.names("")
		for name := range foreign {
			if !slices.Contains(left, name) {
				t.Errorf("%s was deleted", name)
			}
		}
		for _, name := range append(garbage, "backups/"+all[0].Moment.Format("20060102T150405Z")+"/node.json") {
			if slices.Contains(left, name) {
				t.Errorf("%s remains", name)
			}
		}
	})
}

// A database that has lost its CURRENT file can still be salvaged.
func TestRestoreOverwritesNoFileOfTheSameName(t *testing.T) {
	s, _, p := saved(t)
	name := filepath.Join(t.TempDir(), p.Files[0].Name)
	if err := os.WriteFile(name, []byte("the only copy"), 0o600); err != nil {
		t.Fatal(err)
	}
	err := backup.Restore(t.Context(), s, p, filepath.Dir(name), nil)
	if data, _ := os.ReadFile(name); err == nil || string(data) != "the only copy" {
		t.Errorf("the file has %d bytes, and the error is %v", len(data), err)
	}
}

func TestRestoredFilesArePrivate(t *testing.T) {
	testform.SkipWindows(t, "it has no file modes")
	s, _, p := saved(t)
	dir := t.TempDir()
	if err := backup.Restore(t.Context(), s, p, dir, nil); err != nil {
		t.Fatal(err)
	}
	for _, f := range p.Files {
		if info, err := os.Stat(filepath.Join(dir, f.Name)); err != nil || info.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s: %v, %v", f.Name, info.Mode(), err)
		}
	}
}
