package backup_test

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

var moment = time.Date(2026, 12, 24, 6, 0, 0, 0, time.UTC)

// database is a small database with many SSTables, together with its expected contents.
type database struct {
	t    *testing.T
	db   *lsm.DB
	want map[string]string
	n    int // checkpoints so far
	dir  string

	random *rand.ChaCha8
}

func newDatabase(t *testing.T) *database {
	t.Helper()
	d := &database{t: t, want: map[string]string{}, dir: t.TempDir(),
		random: rand.NewChaCha8([32]byte{})}
	db, err := lsm.Open(filepath.Join(d.dir, "db"), lsm.Options{MemtableBytes: 64 << 10, ScrubPeriod: -1})
	if err != nil {
		t.Fatal(err)
	}
	d.db = db
	t.Cleanup(func() { db.Close() })
	return d
}

// write overwrites n keys, starting at from, and flushes them to a new SSTable.
func (d *database) write(from, n int) {
	d.t.Helper()
	for i := range n {
		value := make([]byte, 300)
		_, _ = d.random.Read(value) // never fails
		key := fmt.Sprintf("key%05d", from+i)
		d.want[key] = string(value)
		if err := d.db.Put([]byte(key), value, lsm.NoSync); err != nil {
			d.t.Fatal(err)
		}
	}
	if err := d.db.Flush(); err != nil {
		d.t.Fatal(err)
	}
}

// checkpoint returns a source to save, whose Moment is one hour after the previous one.
func (d *database) checkpoint() backup.Source {
	d.t.Helper()
	d.n++
	dir := filepath.Join(d.dir, fmt.Sprint("checkpoint", d.n))
	if err := d.db.Checkpoint(dir); err != nil {
		d.t.Fatal(err)
	}
	return backup.Source{Dir: dir, Moment: moment.Add(time.Duration(d.n) * time.Hour), Node: "node"}
}

// restored restores the last backup and compares it with want.
func restored(t *testing.T, s *memory, want map[string]string) {
	t.Helper()
	all, err := backup.List(t.Context(), s)
	if err != nil || len(all) == 0 {
		t.Fatal(all, err)
	}
	p, err := all[len(all)-1].Load(t.Context(), s, "node")
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(t.TempDir(), "restored")
	if err := backup.Restore(t.Context(), s, &p, dir, new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	compare(t, dir, want)
}

func compare(t *testing.T, dir string, want map[string]string) {
	t.Helper()
	db, err := lsm.Open(dir, lsm.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	got := map[string]string{}
	it := db.NewIter(lsm.IterOptions{})
	for ok := it.First(); ok; ok = it.Next() {
		got[string(it.Key())] = string(it.Value())
	}
	if err := it.Close(); err != nil {
		t.Fatal(err)
	}
	if !maps.Equal(got, want) {
		t.Fatalf("restored are %d keys, not the %d that were saved", len(got), len(want))
	}
}

// A second backup uploads only new files, and both backups can be restored.
func TestSecondBackupIsIncremental(t *testing.T) { synctest.Test(t, testSecondBackupIsIncremental) }

func testSecondBackupIsIncremental(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	for from := range 10 {
		d.write(from*200, 200)
	}
	time.Sleep(time.Minute) // a compaction between the backups would create new files
	if _, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	first := s.sent
	restored(t, s, d.want)
	d.write(0, 20)
	show := new(backup.Progress)
	if _, err := backup.Save(t.Context(), s, d.checkpoint(), show); err != nil {
		t.Fatal(err)
	}
	if s.sent-first > first/4 {
		t.Errorf("the first backup has sent %d bytes, the second %d", first, s.sent-first)
	}
	if show.Done.Load() != show.Total.Load() || show.Sent.Load() == 0 {
		t.Errorf("%d of %d bytes done", show.Done.Load(), show.Total.Load())
	}
	restored(t, s, d.want)
}

// A backup that fails at any request reports the error and leaves the previous backup intact. The next backup is
// complete and does not upload files that had already arrived.
func TestSaveFailureAtEveryRequest(t *testing.T) {
	testform.Slow(t)
	d := newDatabase(t)
	d.write(0, 200)
	d.write(500, 200)
	first, before := d.checkpoint(), maps.Clone(d.want)
	d.write(200, 300)
	second, third := d.checkpoint(), d.checkpoint()
	for at := 0; ; at++ {
		s := newMemory()
		if _, err := backup.Save(t.Context(), s, first, new(backup.Progress)); err != nil {
			t.Fatal(err)
		}
		n := 0
		s.fail = func(string, string) error {
			s.mu.Lock()
			defer s.mu.Unlock()
			if n++; n > at {
				return errTest
			}
			return nil
		}
		_, err := backup.Save(t.Context(), s, second, new(backup.Progress))
		s.fail = nil
		if err == nil {
			if at < 5 {
				t.Fatalf("a backup takes only %d operations", at)
			}
			return
		}
		if !errors.Is(err, errTest) {
			t.Fatalf("operation %d: %v", at, err)
		}
		if len(s.names("backups/")) == 1 { // otherwise only the response was lost
			restored(t, s, before)
		}
		if _, err := backup.Save(t.Context(), s, third, new(backup.Progress)); err != nil {
			t.Fatalf("after a failure of operation %d: %v", at, err)
		}
		restored(t, s, d.want)
	}
}

// If the part was written but the response was lost, the retry finds the existing part.
func TestSaveRetryAfterLostResponse(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	d.write(0, 200)
	from := d.checkpoint()
	s.fail = func(op, name string) error {
		if op == "Put" && strings.HasPrefix(name, "backups/") {
			return errTest
		}
		return nil
	}
	if _, err := backup.Save(t.Context(), s, from, new(backup.Progress)); !errors.Is(err, errTest) {
		t.Fatal(err)
	}
	s.fail = nil
	if _, err := backup.Save(t.Context(), s, from, new(backup.Progress)); err == nil {
		t.Error("two backups of one moment")
	}
	from.Again = true
	p, err := backup.Save(t.Context(), s, from, new(backup.Progress))
	if err != nil || len(p.Files) == 0 {
		t.Fatal(p, err)
	}
	restored(t, s, d.want)
}

// After a failure at any request, the directory does not open as a database, and the next attempt completes the
// restore.
func TestRestoreResumes(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	d.write(0, 200)
	d.write(500, 200)
	p, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress))
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(t.TempDir(), "restored")
	for n := range len(p.Files) {
		s.fail = func(string, string) error {
			s.mu.Lock()
			defer s.mu.Unlock()
			if n--; n < 0 {
				return errTest
			}
			return nil
		}
		err := backup.Restore(t.Context(), s, p, dir, new(backup.Progress))
		if _, there := os.Stat(filepath.Join(dir, "CURRENT")); err == nil {
			break // earlier attempts restored everything
		} else if !errors.Is(err, errTest) || there == nil {
			t.Fatalf("%v; CURRENT: %v", err, there)
		}
		if _, err := lsm.Open(dir, lsm.Options{}); !errors.Is(err, lsm.ErrRestoring) {
			t.Fatalf("opened half way: %v", err)
		}
	}
	s.fail = nil
	if err := backup.Restore(t.Context(), s, p, dir, new(backup.Progress)); err != nil &&
		!strings.Contains(err.Error(), "is not empty") {
		t.Fatal(err)
	}
	compare(t, dir, d.want)
	err = backup.Restore(t.Context(), s, p, dir, new(backup.Progress))
	if err == nil || !strings.Contains(err.Error(), "is not empty") {
		t.Errorf("restored over a database: %v", err)
	}
}

// Restore does not mix two backups in one directory, and its error explains why.
func TestRestoreRejectsPartialRestoreOfAnotherBackup(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	var parts []*backup.Part
	for i := range 2 {
		d.write(i*200, 200)
		p, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress))
		if err != nil {
			t.Fatal(err)
		}
		parts = append(parts, p)
	}
	s.corrupt(parts[1].Files[0].Object)
	dir := t.TempDir()
	if err := backup.Restore(t.Context(), s, parts[1], dir, new(backup.Progress)); err == nil {
		t.Fatal("restored in spite of damage")
	}
	err := backup.Restore(t.Context(), s, parts[0], dir, new(backup.Progress))
	if err == nil || !strings.Contains(err.Error(), "restore of another backup") {
		t.Error(err)
	}
}

// A sequential read of an SSTable does not wait for each chunk in turn.
func TestOpenReadsAhead(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	d.write(0, 9000)
	if err := d.db.Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	p, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress))
	if err != nil || p.Files[0].Bytes < 2<<20 {
		t.Fatal(p, err)
	}
	db, err := backup.Open(t.Context(), s, p)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	var requests atomic.Int32
	another := make(chan struct{})
	s.fail = func(string, string) error {
		if requests.Add(1) == 2 {
			close(another)
		}
		<-another
		return nil
	}
	it := db.NewIter(lsm.IterOptions{})
	if !it.First() {
		t.Error(it.Err())
	}
	if err := it.Close(); err != nil {
		t.Error(err)
	}
}

// A read that gets no response is retried.
func TestReadsRetryWhileStoreIsUnavailable(t *testing.T) {
	d := newDatabase(t)
	d.write(0, 200)
	from := d.checkpoint()
	synctest.Test(t, func(t *testing.T) {
		s := newMemory()
		p, err := backup.Save(t.Context(), s, from, new(backup.Progress))
		if err != nil {
			t.Fatal(err)
		}
		failures := 3
		s.fail = func(op, _ string) error {
			s.mu.Lock()
			defer s.mu.Unlock()
			if failures--; failures < 0 {
				return nil
			}
			return tier.ErrAway
		}
		if found, err := backup.Verify(t.Context(), s, p, new(backup.Progress)); err != nil || len(found) > 0 {
			t.Errorf("%+v, %v", found, err)
		}
		s.fail = func(string, string) error { return tier.ErrAway }
		if _, err := backup.Verify(t.Context(), s, p, new(backup.Progress)); !errors.Is(err, tier.ErrAway) {
			t.Errorf("a store that stays away: %v", err)
		}
	})
}

// Verify reports the keys that a corrupt object affects, and Restore does not produce a database.
func TestCorruptObject(t *testing.T) {
	d := newDatabase(t)
	d.write(0, 200)
	d.write(500, 200)
	from := d.checkpoint()
	for name, harm := range map[string]func(data []byte) []byte{
		"does not match its checksum": func(data []byte) []byte {
			data = bytes.Clone(data)
			data[len(data)/2] ^= 1
			return data
		},
		"is truncated": func(data []byte) []byte { return data[:len(data)-1] },
		"is missing":   nil,
	} {
		s := newMemory()
		p, err := backup.Save(t.Context(), s, from, new(backup.Progress))
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range p.Files {
			was := s.objects[f.Object]
			delete(s.objects, f.Object)
			if harm != nil {
				s.objects[f.Object] = object{harm(was.data), was.written}
			}
			found, err := backup.Verify(t.Context(), s, p, new(backup.Progress))
			if err != nil || len(found) != 1 || found[0].File.Name != f.Name ||
				!strings.Contains(found[0].Reason, name) {
				t.Fatalf("%s of %s: %+v, %v", name, f.Name, found, err)
			}
			if f.UID != "" && (!bytes.HasPrefix(found[0].File.From, []byte("key")) || found[0].File.Entries == 0) {
				t.Fatalf("the keys of %s are not told: %+v", f.Name, found[0].File)
			}
			dir := t.TempDir()
			err = backup.Restore(t.Context(), s, p, dir, new(backup.Progress))
			if _, there := os.Stat(filepath.Join(dir, "CURRENT")); err == nil || there == nil {
				t.Fatalf("%s of %s: %v", name, f.Name, err)
			}
			s.objects[f.Object] = was
		}
	}
}

// Verify reports the key range of the corrupt block, not of the whole SSTable.
func TestVerifyNamesLostKeys(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	d.write(0, 200)
	p, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress))
	if err != nil {
		t.Fatal(err)
	}
	// The order of the files depends on whether a background compaction has run.
	largest := slices.MaxFunc(p.Files, func(a, b backup.File) int { return cmp.Compare(a.Entries, b.Entries) })
	s.corrupt(largest.Object) // in the middle
	found, err := backup.Verify(t.Context(), s, p, new(backup.Progress))
	if err != nil || len(found) != 1 || len(found[0].Lost) != 1 {
		t.Fatalf("%+v, %v", found, err)
	}
	lost := found[0].Lost[0]
	from, to := string(lost.From), string(lost.To)
	if from > "key00100" || to < "key00100" || from < "key00070" || to > "key00130" {
		t.Errorf("lost are said to be %s to %s", from, to)
	}
	if n := found[0].LostEntries; n == 0 || n > 20 {
		t.Errorf("%d entries are lost", n)
	}
}

// An SSTable that is corrupt on disk is saved unchanged and reported. Once it is repaired, the next backup does not
// reuse the corrupt copy.
func TestCorruptTable(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	d.write(0, 200)
	sound, broken := d.checkpoint(), d.checkpoint()
	names, err := filepath.Glob(filepath.Join(broken.Dir, "*.sst"))
	if err != nil || len(names) == 0 {
		t.Fatal(names, err)
	}
	data, err := os.ReadFile(names[0])
	if err != nil {
		t.Fatal(err)
	}
	data[10] ^= 1
	if err := errors.Join(vfs.OS.Remove(names[0]), os.WriteFile(names[0], data, 0o600)); err != nil {
		t.Fatal(err)
	}
	p, err := backup.Save(t.Context(), s, broken, new(backup.Progress))
	if err != nil || p.Files[0].Corruption == "" {
		t.Fatalf("%+v, %v", p, err)
	}
	found, err := backup.Verify(t.Context(), s, p, new(backup.Progress))
	if err != nil || len(found) != 1 || !strings.Contains(found[0].Reason, "already corrupt when") {
		t.Errorf("%+v, %v", found, err)
	}
	sound.Moment = broken.Moment.Add(time.Hour)
	if _, err := backup.Save(t.Context(), s, sound, new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	restored(t, s, d.want)
}

// A corrupt part is listed and does not prevent new backups, but it stops Prune from deleting files.
func TestCorruptList(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	d.write(0, 200)
	if _, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	name := s.names("backups/")[0]
	s.objects[name] = object{s.objects[name].data[:100], time.Now()}
	all, err := backup.List(t.Context(), s)
	if err != nil || len(all) != 1 || len(all[0].Missing()) != 1 || !all[0].Parts[0].Corrupt {
		t.Fatalf("%+v, %v", all, err)
	}
	if _, err := all[0].Load(t.Context(), s, "node"); err == nil || !strings.Contains(err.Error(), name) {
		t.Error(err)
	}
	for range 2 {
		p, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress))
		if err != nil {
			t.Fatal(err)
		}
		restored(t, s, d.want)
		name := s.names("backups/")[len(s.names("backups/"))-1]
		data := bytes.Clone(s.objects[name].data)
		data[len(data)-10] ^= 1 // the header stays valid
		s.objects[name] = object{data, time.Now()}
		if _, err := backup.Verify(t.Context(), s, p, new(backup.Progress)); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := backup.Prune(t.Context(), s, 1); err == nil || !strings.Contains(err.Error(), "no data is deleted") {
		t.Error(err)
	}
}

// A backup with a corrupt part does not count toward the number to keep. Once enough other backups exist, it is pruned
// like any other.
func TestPruneWithCorruptList(t *testing.T) {
	d := newDatabase(t)
	var states []backup.Source
	for i := range 3 {
		d.write(i*100, 200)
		states = append(states, d.checkpoint())
	}
	synctest.Test(t, func(t *testing.T) {
		s := newMemory()
		save := func(from backup.Source) {
			if _, err := backup.Save(t.Context(), s, from, new(backup.Progress)); err != nil {
				t.Fatal(err)
			}
		}
		save(states[0])
		save(states[1])
		name := s.names("backups/")[1]
		data := bytes.Clone(s.objects[name].data)
		data[len(data)-10] ^= 1 // the header stays valid
		s.objects[name] = object{data, time.Now()}
		r, err := backup.Prune(t.Context(), s, 1)
		if err == nil || r.GivenUp != 0 {
			t.Fatalf("without another whole backup: %+v, %v", r, err)
		}
		save(states[2])
		r, err = backup.Prune(t.Context(), s, 1)
		if err == nil || r.GivenUp != 2 {
			t.Fatalf("with another whole backup: %+v, %v", r, err)
		}
		time.Sleep(8 * 24 * time.Hour)
		r, err = backup.Prune(t.Context(), s, 1)
		if err != nil || r.Freed == 0 || len(s.names("backups/")) != 1 {
			t.Fatalf("a week later: %+v, %v", r, err)
		}
		checkAll(t, 0, s)
	})
}

// If the store's clock is behind, its objects are not mistaken for old ones.
func TestStoreClockSkew(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	s.slow = 30 * 24 * time.Hour
	for i := range 2 {
		d.write(i*100, 200)
		if _, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress)); err != nil {
			t.Fatal(err)
		}
	}
	for range 2 {
		if r, err := backup.Prune(t.Context(), s, 1); err != nil || r.Deleted > 0 {
			t.Errorf("%+v, %v", r, err)
		}
	}
}

// List skips a part that is deleted during the listing.
func TestListDuringPrune(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	d.write(0, 1)
	for range 2 {
		if _, err := backup.Save(t.Context(), s, d.checkpoint(), new(backup.Progress)); err != nil {
			t.Fatal(err)
		}
	}
	first := s.names("backups/")[0]
	s.fail = func(op, name string) error {
		if op == "ReadAt" && name == first {
			s.mu.Lock()
			defer s.mu.Unlock()
			delete(s.objects, first)
		}
		return nil
	}
	all, err := backup.List(t.Context(), s)
	if err != nil || len(all) != 1 || len(all[0].Parts) != 1 {
		t.Errorf("%+v, %v", all, err)
	}
}

// An object left by an interrupted backup is verified before another backup reuses it.
func TestCorruptLeftover(t *testing.T) {
	s, d := newMemory(), newDatabase(t)
	d.write(0, 200)
	from := d.checkpoint()
	if _, err := backup.Save(t.Context(), s, from, new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	delete(s.objects, s.names("backups/")[0])
	s.corrupt(s.names("files/")...)
	if _, err := backup.Save(t.Context(), s, from, new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	restored(t, s, d.want)
}

// The next backup uploads again a file that Verify found corrupt, and its mark is deleted with the corrupt
// object.
func TestCorruptionIsNotInherited(t *testing.T) {
	d := newDatabase(t)
	d.write(0, 200)
	first, second := d.checkpoint(), d.checkpoint()
	synctest.Test(t, func(t *testing.T) {
		s := newMemory()
		p, err := backup.Save(t.Context(), s, first, new(backup.Progress))
		if err != nil {
			t.Fatal(err)
		}
		s.corrupt(p.Files[0].Object)
		for range 2 {
			found, err := backup.Verify(t.Context(), s, p, new(backup.Progress))
			if err != nil || len(found) != 1 || strings.Contains(found[0].Reason, "cannot mark it") {
				t.Fatalf("%+v, %v", found, err)
			}
		}
		if p, err = backup.Save(t.Context(), s, second, new(backup.Progress)); err != nil {
			t.Fatal(err)
		}
		if found, err := backup.Verify(t.Context(), s, p, new(backup.Progress)); err != nil || len(found) > 0 {
			t.Fatalf("the next backup has %+v, %v", found, err)
		}
		for range 3 {
			if _, err := backup.Prune(t.Context(), s, 1); err != nil {
				t.Fatal(err)
			}
			time.Sleep(8 * 24 * time.Hour)
		}
		if left := s.names("damaged/"); len(left) > 0 {
			t.Errorf("marks without a file: %q", left)
		}
	})
}

// Two databases that are given the same location do not mix their backups.
func TestAnotherDatabase(t *testing.T) {
	s, one, other := newMemory(), newDatabase(t), newDatabase(t)
	one.write(0, 1)
	other.write(0, 1)
	if _, err := backup.Save(t.Context(), s, one.checkpoint(), new(backup.Progress)); err != nil {
		t.Fatal(err)
	}
	other.n++
	_, err := backup.Save(t.Context(), s, other.checkpoint(), new(backup.Progress))
	if err == nil || !strings.Contains(err.Error(), "another database") {
		t.Error(err)
	}
}

// Saves and prunes run concurrently, with requests that take up to hours and sometimes fail. Every listed backup is
// intact at all times, and unreferenced objects are eventually deleted.
func TestConcurrentPruneAndSave(t *testing.T) {
	testform.Slow(t)
	d := newDatabase(t)
	var states []backup.Source
	for i := range 12 {
		d.write(i*100, 200)
		states = append(states, d.checkpoint())
	}
	for seed := range uint64(6) {
		synctest.Test(t, func(t *testing.T) { pruneBesideBackups(t, seed, states) })
	}
}

func pruneBesideBackups(t *testing.T, seed uint64, states []backup.Source) {
	s := newMemory()
	random := rand.New(rand.NewPCG(seed, 1))
	draw := func(maximum time.Duration) time.Duration {
		s.mu.Lock()
		defer s.mu.Unlock()
		return time.Duration(random.Int64N(int64(maximum)))
	}
	slowest, failures := time.Hour+draw(15*time.Hour), 10+draw(60)
	s.fail = func(op, _ string) error {
		time.Sleep(draw(slowest))
		if draw(failures) == 0 {
			return errTest
		}
		return nil
	}
	done := make(chan struct{}, 3)
	for _, node := range []string{"n1", "n2"} {
		go func() {
			defer func() { done <- struct{}{} }()
			for i := 0; i < len(states); time.Sleep(draw(5 * 24 * time.Hour)) {
				from := states[i]
				from.Node, from.Members, from.Moment = node, []string{"n1", "n2"}, time.Now()
				if _, err := backup.Save(t.Context(), s, from, new(backup.Progress)); err == nil || draw(8) == 0 {
					i++
				}
			}
		}()
	}
	go func() {
		defer func() { done <- struct{}{} }()
		for range 60 {
			_, _ = backup.Prune(t.Context(), s, 1)
			time.Sleep(draw(24 * time.Hour))
		}
	}()
	for range cap(done) {
		<-done
	}
	s.fail = nil
	checkAll(t, seed, s)
	// Every Save may have failed, and Prune deletes no file from a store without any backup.
	last := states[len(states)-1]
	last.Node, last.Members, last.Moment = "n1", []string{"n1", "n2"}, time.Now()
	mustSave(t, s, last)
	for range 3 {
		if _, err := backup.Prune(t.Context(), s, 1); err != nil {
			t.Fatal(err)
		}
		time.Sleep(8 * 24 * time.Hour)
	}
	needed := checkAll(t, seed, s)
	if got := s.names("files/"); len(got) > len(needed) {
		t.Errorf("seed %d: %d files are left, and %d are needed", seed, len(got), len(needed))
	}
	if marks := s.names("pruned/"); len(marks) > 0 {
		t.Errorf("seed %d: %q", seed, marks)
	}
}

// checkAll verifies all backups and returns the objects that they need.
func checkAll(t *testing.T, seed uint64, s *memory) map[string]bool {
	t.Helper()
	all, err := backup.List(t.Context(), s)
	if err != nil {
		t.Fatal(err)
	}
	needed := map[string]bool{}
	for _, b := range all {
		for _, x := range b.Parts {
			p, err := b.Load(t.Context(), s, x.Node)
			if err != nil {
				t.Fatal(err)
			}
			found, err := backup.Verify(t.Context(), s, &p, new(backup.Progress))
			if err != nil || len(found) > 0 {
				t.Fatalf("seed %d: %v of %s: %+v, %v", seed, b.Moment, p.Node, found, err)
			}
			for _, f := range p.Files {
				needed[f.Object] = true
			}
		}
	}
	return needed
}
