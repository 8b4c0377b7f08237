package backup_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/backup"
)

// openAs returns the database in dir, whose checkpoints have later moments than those of d.
func (d *database) openAs(dir string) *database {
	d.t.Helper()
	db, err := lsm.Open(dir, lsm.Options{})
	must(d.t, err)
	d.t.Cleanup(func() { db.Close() })
	return &database{t: d.t, db: db, dir: d.t.TempDir(), n: d.n + 10}
}

// copiers make a copy of a closed database, of which s has the part p.
var copiers = map[string]func(t *testing.T, s *memory, p *backup.Part, d *database) (dir string){
	"restore": func(t *testing.T, s *memory, p *backup.Part, _ *database) string {
		dir := t.TempDir()
		must(t, backup.Restore(t.Context(), s, p, dir, nil))
		return dir
	},
	"checkpoint": func(_ *testing.T, _ *memory, _ *backup.Part, d *database) string {
		return filepath.Join(d.dir, "checkpoint1")
	},
	"all files": func(t *testing.T, _ *memory, _ *backup.Part, d *database) string {
		dir := t.TempDir()
		must(t, os.CopyFS(dir, os.DirFS(filepath.Join(d.dir, "db"))))
		return dir
	},
}

func TestCopyCannotReplaceTheBackupsOfItsOriginal(t *testing.T) {
	t.Parallel()
	for name, makeCopy := range copiers {
		t.Run(name, func(t *testing.T) {
			testform.Slow(t)
			t.Parallel()
			s, original := newMemory(), newDatabase(t)
			original.write(0, 10)
			p := mustSave(t, s, original.checkpoint())
			must(t, original.db.Close())
			copied := original.openAs(makeCopy(t, s, p, original))

			// The histories stay apart, whichever is pruned.
			first, second := copied.checkpoint(), copied.checkpoint()
			first.OnlyAsOwner = true
			if _, err := backup.Save(t.Context(), s, first, nil); !errors.Is(err, backup.ErrNotOwner) {
				t.Errorf("a scheduled backup of the copy got %v", err)
			}
			first.OnlyAsOwner = false
			mustSave(t, s, first)
			mustSave(t, s, second)
			mustPrune(t, s, 1)
			checkListed(t, s, backup.Source{Moment: p.Moment}, second)

			// A restart and a new name make no copy.
			moved := filepath.Join(original.dir, "moved")
			must(t, os.Rename(filepath.Join(original.dir, "db"), moved))
			original = original.openAs(moved)
			original.n = 20
			third := original.checkpoint()
			mustSave(t, s, third)
			mustPrune(t, s, 1)
			checkListed(t, s, second, third)

			// After the copy has taken over, it is the original that stays apart.
			p, err := backup.TakeOver(t.Context(), s, copied.db, nil)
			must(t, err)
			mustPrune(t, s, 1)
			fourth := original.checkpoint()
			mustSave(t, s, fourth)
			mustPrune(t, s, 1)
			checkListed(t, s, backup.Source{Moment: p.Moment}, fourth)
		})
	}
}

// The same script runs on the copy and on its original, and both upload for a while.
func TestCopyCannotOverwriteAPartWithTheSameTimestamp(t *testing.T) {
	original := newDatabase(t)
	first, second := original.checkpoint(), original.checkpoint()
	ofCopy := original.openAs(original.checkpoint().Dir).checkpoint()
	ofCopy.Moment = second.Moment
	synctest.Test(t, func(t *testing.T) {
		s := newMemory()
		mustSave(t, s, first)
		s.fail = func(op, name string) error {
			if op == "Put" && strings.HasPrefix(name, "files/node/") {
				time.Sleep(time.Minute)
			}
			return nil
		}
		refusal := make(chan error)
		go func() {
			_, err := backup.Save(t.Context(), s, ofCopy, nil)
			refusal <- err
		}()
		time.Sleep(time.Second)
		mustSave(t, s, second)
		if err := <-refusal; !errors.Is(err, backup.ErrMomentTaken) {
			t.Errorf("the copy got %v", err)
		}
	})
}

// A member that only one of two clusters has once added its part to the other's backup, and a
// prune then took their histories for one.
func TestNewMemberStaysOutOfTheOtherClustersBackup(t *testing.T) {
	t.Parallel()
	type member struct {
		node    string
		members []string
		set     uint64
		isCopy  bool
	}
	for name, c := range map[string]struct {
		first, second member
		want          error
	}{
		"new in the copy": {member{"a", []string{"a", "b"}, 1, false},
			member{"c", []string{"a", "c"}, 2, true}, backup.ErrMomentTaken},
		"new in the original": {member{"a", []string{"a", "c"}, 2, true},
			member{"b", []string{"a", "b"}, 1, false}, backup.ErrMomentTaken},
		"down in the original": {member{"a", []string{"a", "b"}, 1, false},
			member{"b", []string{"a", "b"}, 2, true}, backup.ErrMomentTaken},
		"the only members": {member{"a", []string{"a"}, 0, false},
			member{"c", []string{"c"}, 0, true}, backup.ErrMomentTaken},
		"unaware of being a copy": {member{"a", []string{"a", "b"}, 1, false},
			member{"c", []string{"a", "c"}, 2, false}, backup.ErrMomentTaken},
		"stopped and unaware": {member{"a", []string{"a", "b"}, 1, false},
			member{"c", []string{"a", "b", "c"}, 0, false}, backup.ErrMomentTaken},
		"a peer is cut off": {member{"c", []string{"c", "a", "b"}, 1, false},
			member{"a", []string{"a", "b", "c"}, 2, false}, nil},
		"during a join": {member{"a", []string{"a", "b"}, 1, false},
			member{"b", []string{"a", "b", "c"}, 1, false}, nil},
		"stopped members": {member{"a", []string{"a", "b"}, 0, false},
			member{"b", []string{"a", "b"}, 0, true}, backup.ErrMomentTaken},
		"stopped peers of one copy": {member{"a", []string{"a", "b"}, 0, true},
			member{"b", []string{"a", "b"}, 0, true}, nil},
		"a standalone node": {member{"a", []string{"a", "b"}, 1, false}, member{"node", nil, 0, false}, nil},
		"peers of one copy": {member{"a_1 x", []string{"a_1 x", "c"}, 2, true},
			member{"c", []string{"a_1 x", "c"}, 2, true}, nil},
		"a moved directory": {member{"a", []string{"a", "b"}, 1, false},
			member{"b", []string{"a", "b"}, 1, true}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			first, second := newDatabase(t).checkpoint(), newDatabase(t).checkpoint()
			second.Moment = first.Moment
			synctest.Test(t, func(t *testing.T) {
				s := newMemory()
				save := func(from backup.Source, m member) error {
					from.Node, from.Members, from.Set = m.node, m.members, m.set
					if m.isCopy {
						from.OnList = func([]backup.Backup) error { return backup.ErrCopy }
					}
					_, err := backup.Save(t.Context(), s, from, nil)
					return err
				}
				must(t, save(first, c.first))
				claim := s.names("claims/")[0]
				s.objects[claim+".part7"] = s.objects[claim] // as in a directory, during the write
				if err := save(second, c.second); !errors.Is(err, c.want) {
					t.Errorf("the second member got %v, want %v", err, c.want)
				}
				if c.want != nil && len(s.names("claims/")) != 2 {
					t.Error("the second member has left a claim, which would stop the peers of the first")
				}
			})
		})
	}
}

func TestOnlyTheOriginalContinuesBackupsThatNameNoDirectory(t *testing.T) {
	t.Parallel()
	for name, makeCopy := range copiers {
		t.Run(name, func(t *testing.T) {
			s, original := newMemory(), newDatabase(t)
			original.write(0, 10)
			from := original.checkpoint()
			from.Moment = time.Now()
			p := mustSave(t, s, from)
			part := s.names("backups/")[0]
			old := regexp.MustCompile(`,"instance":"[^"]+"`).ReplaceAll(s.objects[part].data, nil)
			if bytes.Equal(old, s.objects[part].data) {
				t.Fatal("the part names no directory")
			}
			s.objects[part] = object{old, time.Now()}
			must(t, original.db.Close())
			copied := original.openAs(makeCopy(t, s, p, original))

			all, err := backup.List(t.Context(), s)
			must(t, err)
			check := func(from backup.Source) error {
				owner, err := from.Owner(copied.db.ID())
				must(t, err)
				return owner.Check(all)
			}
			if err := check(backup.Source{Dir: filepath.Join(original.dir, "db")}); err != nil {
				t.Errorf("the original got %v", err)
			}
			if name == "all files" { // only its age tells such a copy from the original
				all[0].Parts[0].Moment = time.Now().Add(-time.Minute)
			} else if _, err := backup.SaveDB(t.Context(), s, copied.db, nil); !errors.Is(err, backup.ErrCopy) {
				t.Errorf("the original would not keep the backups of a copy apart, but the copy got %v", err)
			}
			if err := check(copied.checkpoint()); !errors.Is(err, backup.ErrNotOwner) {
				t.Errorf("the copy got %v", err)
			}
		})
	}
}

// The original cluster has since replaced the member, and pruned its parts.
func TestRestoredMemberIsACopyAlthoughItsPartsAreGone(t *testing.T) {
	t.Parallel()
	member := func(from backup.Source, generation uint64) backup.Source {
		from.Members, from.Cluster, from.Generation, from.OnlyAsOwner = []string{from.Node}, "X", generation, true
		return from
	}
	s, first := newMemory(), newDatabase(t)
	mustSave(t, s, member(checkpoints(t, 1)[0], 0))
	restored := first.openAs(first.checkpoint().Dir)
	if _, err := backup.Save(t.Context(), s, member(restored.checkpoint(), 1), nil); !errors.Is(err, backup.ErrCopy) {
		t.Errorf("the restored member got %v", err)
	}

	// A member that is no copy may have joined after a recovery of the original.
	first.n = 5
	mustSave(t, s, member(first.checkpoint(), 1))
}

// A cluster that is created in the first minutes of a period dates its backup before its directories.
func TestMemberContinuesAnOldBackupThatPrecedesItsDirectory(t *testing.T) {
	t.Parallel()
	d := newDatabase(t)
	from := d.checkpoint()
	from.Members = []string{from.Node}
	owner, err := from.Owner(d.db.ID())
	must(t, err)
	for age, want := range map[time.Duration]error{9 * time.Minute: nil, time.Hour: backup.ErrNotOwner} {
		old := backup.Part{Moment: time.Now().Add(-age), Database: fmt.Sprintf("%016x", d.db.ID())}
		if err := owner.Check([]backup.Backup{{Parts: []backup.Part{old}}}); !errors.Is(err, want) {
			t.Errorf("beside a part that is %v old: %v", age, err)
		}
	}
}
