package nodebackup

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/lsm/backup"
)

func TestSudoDoesNotLockTheServiceOutOfItsBackups(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	const user = 65534
	source := t.TempDir()
	db, err := lsm.Open(source, lsm.Options{})
	check(t, err)
	check(t, db.Close())
	for name, c := range map[string]struct {
		owners map[string]int // of the directories that exist
		want   uint32
	}{
		"missing location":        {map[string]int{".": user}, user},
		"empty location":          {map[string]int{"store": user}, user},
		"shared location":         {map[string]int{"store": 0}, user},
		"node that runs as root":  {map[string]int{"store": user, "store/backups": 0}, 0},
		"another user's location": {map[string]int{"store": user - 1}, 0},
		"owner cannot reach it":   {map[string]int{".": 0, "store": user}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			defer syscall.Umask(syscall.Umask(0o077))
			top, err := os.MkdirTemp("/tmp", "kvd-test-") // other users cannot enter t.TempDir
			check(t, err)
			defer os.RemoveAll(top)
			check(t, os.Chown(top, user, user))
			for dir, uid := range c.owners {
				check(t, os.MkdirAll(filepath.Join(top, dir), 0o700))
				check(t, os.Chown(filepath.Join(top, dir), uid, uid))
			}
			location := filepath.Join(top, "store")
			if name == "shared location" {
				check(t, os.Chmod(location, 0o777))
			}
			s, err := CreateStore("file://localhost"+location, top)
			check(t, err)
			for _, moment := range []time.Time{time.Now().Add(-time.Hour), time.Now()} {
				_, err = backup.Save(t.Context(), s, backup.Source{Dir: source, Node: "node", Moment: moment}, nil)
				check(t, err)
			}
			_, err = backup.Prune(t.Context(), s, 1)
			check(t, err)
			check(t, filepath.Walk(location, func(name string, info os.FileInfo, err error) error {
				if err == nil && name != location && info.Sys().(*syscall.Stat_t).Uid != c.want {
					t.Errorf("%s does not belong to user %d", name, c.want)
				}
				return err
			}))
		})
	}
}

func TestGroupOfTheDataCanReadItsUsedLocations(t *testing.T) {
	used := UsedLocations{Data: t.TempDir()}
	check(t, os.Chmod(used.Data, 0o750))
	defer syscall.Umask(syscall.Umask(0o022))
	check(t, used.Add("backups"))
	info, err := os.Stat(used.file())
	check(t, err)
	if info.Mode().Perm() != 0o640 {
		t.Errorf("the file has the mode %v", info.Mode())
	}
}
