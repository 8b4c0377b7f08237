package backup_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/backup"
	"kvd/lsm/tier"
)

const day = 24 * time.Hour

// filtered is a store whose listings pass through filter, which may change or omit objects.
type filtered struct {
	*memory
	filter func(prefix string, all []tier.Object) []tier.Object
}

func (f *filtered) List(ctx context.Context, prefix string) iter.Seq2[tier.Object, error] {
	return func(yield func(tier.Object, error) bool) {
		var all []tier.Object
		for o, err := range f.memory.List(ctx, prefix) {
			if err != nil {
				yield(o, err)
				return
			}
			all = append(all, o)
		}
		for _, o := range f.filter(prefix, all) {
			if !yield(o, nil) {
				return
			}
		}
	}
}

func mustSave(t *testing.T, s tier.Store, from backup.Source) *backup.Part {
	t.Helper()
	p, err := backup.Save(t.Context(), s, from, new(backup.Progress))
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func mustPrune(t *testing.T, s tier.Store, keep int) backup.Pruned {
	t.Helper()
	r, err := backup.Prune(t.Context(), s, keep)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// checkListed fails unless exactly these backups are listed, in this order, and can be read.
func checkListed(t *testing.T, s *memory, want ...backup.Source) {
	t.Helper()
	all, err := backup.List(t.Context(), s)
	if err != nil || !slices.EqualFunc(all, want, func(b backup.Backup, from backup.Source) bool {
		return b.Moment.Equal(from.Moment)
	}) {
		t.Fatalf("%d backups are listed, %v; parts %q, marks %q", len(all), err, s.names("backups/"),
			s.names("pruned/"))
	}
	checkAll(t, 0, s)
}

// checkpoints returns n states of a database. Each has a table that the earlier ones lack.
func checkpoints(t *testing.T, n int) (states []backup.Source) {
	d := newDatabase(t)
	for i := range n {
		d.write(i*10, 10)
		states = append(states, d.checkpoint())
	}
	return states
}

// aged returns a store with one expired and two live backups, all of whose objects are old.
func aged(t *testing.T, states []backup.Source) *memory {
	s := newMemory()
	for _, from := range states {
		mustSave(t, s, from)
		time.Sleep(4 * day)
	}
	mustPrune(t, s, 2)
	time.Sleep(8 * day)
	return s
}

func (m *memory) clone() *memory { return &memory{objects: maps.Clone(m.objects)} }

// asReleased rewrites a store in the format of the released versions, which has no index and no start times.
func asReleased(s *memory) {
	started := regexp.MustCompile(`,"started":"[^"]*"`)
	for name, o := range s.objects {
		if strings.HasPrefix(name, "index/") {
			delete(s.objects, name)
		} else if strings.HasPrefix(name, "backups/") {
			s.objects[name] = object{started.ReplaceAll(o.data, nil), o.written}
		}
	}
}

// A false "not found" for a part must not make Prune delete the files of a live backup. Each request in turn fails in
// each possible way, either once or from then on.
func TestPruneDeletesNothingNeededAfterAFailedResponse(t *testing.T) {
	t.Parallel()
	states := checkpoints(t, 3)
	synctest.Test(t, func(t *testing.T) {
		original := aged(t, states)
		for _, failure := range []error{tier.ErrNotFound, tier.ErrAway, tier.ErrArchived, errTest} {
			for _, lasts := range []bool{false, true} {
				for at, n := 1, 1; n >= at; at++ {
					s := original.clone()
					n = 0
					s.fail = func(string, string) error {
						if n++; n == at || lasts && n > at {
							return failure
						}
						return nil
					}
					_, err := backup.Prune(t.Context(), s, 2)
					if s.fail = nil; err != nil && failure == tier.ErrAway && !lasts {
						t.Errorf("request %d is not retried: %v", at, err)
					}
					checkListed(t, s, states[1:]...)
				}
			}
		}
	})
}

// A listing that succeeds but omits a part must not make Prune delete that part's files.
func TestPruneDeletesNothingNeededAfterAnIncompleteListing(t *testing.T) {
	t.Parallel()
	states := checkpoints(t, 3)
	for name, c := range map[string]struct {
		isReleased, isOnce bool
		omit               func(i, at int) bool
	}{
		"truncated":           {false, false, func(i, at int) bool { return i >= at }},
		"gap":                 {false, false, func(i, at int) bool { return i == at }},
		"released, truncated": {true, false, func(i, at int) bool { return i >= at }},
		"released, gap once":  {true, true, func(i, at int) bool { return i == at }},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				original := aged(t, states)
				if c.isReleased {
					asReleased(original)
				}
				for _, affected := range []string{"backups/", "pruned/", "files/", "index/"} {
					for at := range 4 {
						s, listings := &filtered{memory: original.clone()}, 0
						s.filter = func(prefix string, all []tier.Object) (left []tier.Object) {
							if prefix != affected {
								return all
							}
							listings++
							for i, o := range all {
								if !c.omit(i, at) || c.isOnce && listings > 1 {
									left = append(left, o)
								}
							}
							return left
						}
						_, _ = backup.Prune(t.Context(), s, 2) // it may fail
						checkListed(t, s.memory, states[1:]...)
					}
				}
			})
		})
	}
}

// One wrong digit in a response must not make the latest backup look like the oldest.
func TestPruneDeletesNothingAfterAWrongResponse(t *testing.T) {
	t.Parallel()
	s, states := newMemory(), checkpoints(t, 2)
	mustSave(t, s, states[0])
	mustSave(t, s, states[1])
	last := s.names("backups/")[1]
	right, reads := s.objects[last], 0
	wrong := object{bytes.Replace(right.data, []byte(`"started":"2`), []byte(`"started":"1`), 1), right.written}
	s.fail = func(op, name string) error {
		if op == "ReadAt" && name == last {
			if s.objects[last] = right; reads == 0 {
				s.objects[last] = wrong
			}
			reads++
		}
		return nil
	}
	if r, err := backup.Prune(t.Context(), s, 1); err == nil || r.GivenUp > 0 {
		t.Errorf("%+v, %v", r, err)
	}
}

// A deletion that is acknowledged but not performed must not bring back a pruned backup without its files.
func TestPrunedBackupStaysHiddenUntilItsPartIsGone(t *testing.T) {
	t.Parallel()
	states := checkpoints(t, 3)
	synctest.Test(t, func(t *testing.T) {
		s := aged(t, states)
		name := s.names("backups/")[0]
		part := s.objects[name]
		s.fail = func(string, string) error { s.objects[name] = part; return nil }
		mustPrune(t, s, 2)
		s.fail = nil
		checkListed(t, s, states[1:]...)
	})
}

func TestPruneContinuesAfterRefusedDeletions(t *testing.T) {
	t.Parallel()
	states := checkpoints(t, 3)
	synctest.Test(t, func(t *testing.T) {
		s := aged(t, states)
		s.fail = func(op, name string) error {
			if op == "Delete" && strings.HasSuffix(name, ".json") {
				return errTest
			}
			return nil
		}
		if r, err := backup.Prune(t.Context(), s, 2); !errors.Is(err, errTest) || r.Deleted == 0 {
			t.Errorf("%+v, %v", r, err)
		}
		checkListed(t, s, states[1:]...)
		s.fail = nil
		mustPrune(t, s, 2)
		if len(s.names("backups/")) != 2 || len(s.names("index/")) != 2 || len(s.names("pruned/")) != 0 {
			t.Errorf("left: %q", s.names(""))
		}
	})
}

// A backup from a client whose clock is behind must not be pruned immediately, and one from a client whose clock is
// ahead must not displace later backups.
func TestClientClockDoesNotDecideWhatIsKept(t *testing.T) {
	t.Parallel()
	states := checkpoints(t, 3)
	for name, skews := range map[string][3]time.Duration{
		"right": {}, "ahead": {365 * day, 0, 0}, "behind": {0, 0, -365 * day},
	} {
		for _, variant := range []string{"plain", "coarse", "copied", "released", "released and copied"} {
			if name != "right" && variant == "released and copied" {
				continue // no reliable timestamp remains
			}
			t.Run(name+"/"+variant, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					s, states := newMemory(), slices.Clone(states)
					for i := range states {
						if states[i].Moment = time.Now().Add(skews[i]); variant == "coarse" {
							s.slow += time.Hour // the clock of the store stands still
						}
						mustSave(t, s, states[i])
						time.Sleep(time.Hour)
					}
					if strings.Contains(variant, "released") {
						asReleased(s)
					}
					for i, name := range s.names("") {
						if strings.Contains(variant, "copied") { // in reverse order
							s.objects[name] = object{s.objects[name].data, time.Now().Add(-time.Duration(i))}
						}
					}
					mustPrune(t, s, 1)
					all, err := backup.List(t.Context(), s)
					isLast := func(b backup.Backup) bool { return b.Moment.Equal(states[2].Moment) }
					if err != nil || !slices.ContainsFunc(all, isLast) {
						t.Fatalf("the last backup is pruned: %v", err)
					}
					if !strings.Contains(variant, "released") {
						checkListed(t, s, states[2])
					}
				})
			})
		}
	}
}

// A backup with the timestamp of a pruned one would never be listed, so Save must reject it.
func TestMomentOfAPrunedBackupIsRefused(t *testing.T) {
	t.Parallel()
	s, states := newMemory(), checkpoints(t, 2)
	mustSave(t, s, states[0])
	mustSave(t, s, states[1])
	mustPrune(t, s, 1)
	states[0].Node = "other"
	if _, err := backup.Save(t.Context(), s, states[0], new(backup.Progress)); err == nil {
		t.Error("saved under a pruned moment")
	}
}

// Prune must not drop the only restorable backup in favor of one with a missing file.
func TestPruneKeepsTheLastIntactBackup(t *testing.T) {
	t.Parallel()
	s, states := newMemory(), checkpoints(t, 3)
	var last *backup.Part
	for _, from := range states {
		last = mustSave(t, s, from)
	}
	delete(s.objects, last.Files[len(last.Files)-2].Object) // its manifest
	if r := mustPrune(t, s, 1); r.Kept != 2 || r.GivenUp != 1 {
		t.Errorf("%+v", r)
	}
}

// One false "not found" must not make List omit a backup, or a restore would use an older one.
func TestListDoesNotTrustOneNotFound(t *testing.T) {
	t.Parallel()
	states := checkpoints(t, 1)
	synctest.Test(t, func(t *testing.T) {
		s, reads := newMemory(), 0
		mustSave(t, s, states[0])
		s.fail = func(op, _ string) error {
			if op == "ReadAt" && reads == 0 {
				reads++
				return tier.ErrNotFound
			}
			return nil
		}
		if all, err := backup.List(t.Context(), s); err != nil || len(all) != 1 {
			t.Errorf("%d backups, %v", len(all), err)
		}
	})
}

// Directory buckets list in any order, and only prefixes that end with a slash.
func TestStoreWithUnorderedListings(t *testing.T) {
	t.Parallel()
	states := checkpoints(t, 2)
	s := &filtered{newMemory(), func(prefix string, all []tier.Object) []tier.Object {
		if !strings.HasSuffix(prefix, "/") {
			t.Errorf("the prefix %q is listed", prefix)
		}
		slices.SortFunc(all, func(a, b tier.Object) int { // by node, so moments are interleaved
			return strings.Compare(b.Name[len(b.Name)-6:], a.Name[len(a.Name)-6:])
		})
		return all
	}}
	for _, from := range states {
		from.Members = []string{"n1", "n2"}
		for _, from.Node = range from.Members {
			mustSave(t, s, from)
		}
	}
	if r := mustPrune(t, s, 1); r.Kept != 1 || r.GivenUp != 1 {
		t.Errorf("%+v", r)
	}
	checkListed(t, s.memory, states[1])
}

// A new backup must not reference archived SSTables.
func TestArchivedObjectsAreSentAgain(t *testing.T) {
	t.Parallel()
	states := checkpoints(t, 2)
	for _, c := range []struct{ isListed, isRefused bool }{
		{true, true},
		{true, false}, // restored temporarily
		{false, true}, // an archive tier that listings do not show
	} {
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			s := &filtered{newMemory(), func(_ string, all []tier.Object) []tier.Object { return all }}
			mustSave(t, s, states[0])
			archived := s.names("files/")
			s.filter = func(_ string, all []tier.Object) []tier.Object {
				for i := range all {
					all[i].Archived = c.isListed && slices.Contains(archived, all[i].Name)
				}
				return all
			}
			s.fail = func(op, name string) error {
				if c.isRefused && op != "List" && slices.Contains(archived, name) {
					return tier.ErrArchived
				}
				return nil
			}
			for _, f := range mustSave(t, s, states[1]).Files {
				if slices.Contains(archived, f.Object) {
					t.Errorf("%s is archived", f.Name)
				}
			}
		})
	}
}

// One archived part must not prevent other backups from being listed, saved or restored.
func TestArchivedPartDoesNotHideOtherBackups(t *testing.T) {
	t.Parallel()
	s, states := newMemory(), checkpoints(t, 2)
	mustSave(t, s, states[0])
	archived := s.names("backups/")[0]
	s.fail = func(_, name string) error {
		if name == archived {
			return tier.ErrArchived
		}
		return nil
	}
	mustSave(t, s, states[1])
	all, err := backup.List(t.Context(), s)
	if err != nil || len(all) != 2 || len(all[0].Missing()) != 1 || len(all[1].Missing()) != 0 {
		t.Errorf("%+v, %v", all, err)
	}
}

// A backup survives a few seconds of throttling, which begins at each request in turn.
func TestSaveOutlastsThrottling(t *testing.T) {
	t.Parallel()
	states := checkpoints(t, 2)
	synctest.Test(t, func(t *testing.T) {
		original := newMemory()
		mustSave(t, original, states[0])
		for at, n := 1, 1; n >= at; at++ {
			s, until := original.clone(), time.Time{}
			n = 0
			s.fail = func(op, name string) error {
				s.mu.Lock()
				defer s.mu.Unlock()
				if n++; n == at {
					until = time.Now().Add(10 * time.Second)
				}
				if !time.Now().Before(until) {
					return nil
				}
				return tier.ErrAway
			}
			mustSave(t, overwriting{s}, states[1])
			s.fail = nil
			checkListed(t, s, states...)
		}
	})
}

// overwriting lets a retry replace a small object that a failed attempt has written, as real stores do.
type overwriting struct{ *memory }

func (o overwriting) Put(ctx context.Context, name string, r io.ReaderAt, size int64) error {
	if !strings.HasPrefix(name, "files/node/") {
		o.mu.Lock()
		delete(o.objects, name)
		o.mu.Unlock()
	}
	return o.memory.Put(ctx, name, r, size)
}

// Save detects a file that was deleted from the store during the backup.
func TestSaveChecksItsFilesBeforeItSucceeds(t *testing.T) {
	t.Parallel()
	s, states := newMemory(), checkpoints(t, 1)
	s.fail = func(op, name string) error {
		if files := s.names("files/node/"); op == "Put" && len(files) > 0 {
			return s.Delete(t.Context(), files[0])
		}
		return nil
	}
	if _, err := backup.Save(t.Context(), s, states[0], new(backup.Progress)); err == nil {
		t.Error("the backup succeeded without one of its files")
	}
}

func TestListSinceReadsNoOlderParts(t *testing.T) {
	t.Parallel()
	s, states := newMemory(), checkpoints(t, 2)
	mustSave(t, s, states[0])
	mustSave(t, s, states[1])
	old := s.names("backups/")[0]
	s.fail = func(_, name string) error {
		if name == old {
			return errTest
		}
		return nil
	}
	all, err := backup.ListSince(t.Context(), s, states[1].Moment.Add(time.Millisecond))
	if err != nil || len(all) != 1 || !all[0].Moment.Equal(states[1].Moment) {
		t.Errorf("%+v, %v", all, err)
	}
}
