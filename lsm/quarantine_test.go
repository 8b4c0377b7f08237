package lsm

import (
	"bytes"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// readers returns every way to read all keys; each returns an error that it got.
func (s *scrubbed) readers() map[string]func() error {
	one := func(get func([]byte) ([]byte, error)) (err error) {
		for key := range s.want {
			if _, e := get([]byte(key)); e != nil {
				err = e
			}
		}
		return err
	}
	return map[string]func() error{
		"Get": func() error { return one(s.db.Get) },
		"snapshot": func() error {
			snap := s.db.NewSnapshot()
			defer snap.Close()
			return one(snap.Get)
		},
		"iterator": func() error {
			it := s.db.NewIter(IterOptions{})
			for range it.All() {
			}
			return it.Close()
		},
		"iterator backwards": func() error {
			it := s.db.NewIter(IterOptions{})
			for ok := it.Last(); ok; {
				ok = it.Prev()
			}
			return it.Close()
		},
	}
}

// Corruption that a read finds is logged and counted immediately, not only by the next scrub.
func TestReadReportsCorruption(t *testing.T) {
	for _, way := range []string{"Get", "snapshot", "iterator", "iterator backwards"} {
		t.Run(way, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScrubbed(t, nil)
				var log bytes.Buffer
				s.reopen(s.disk, &log, scrubTestPeriod)
				name := s.file(datadir.FileTable)
				s.flip(name, 10)
				for range 3 {
					if err := s.readers()[way](); !isCorrupt(err) {
						t.Fatal(err)
					}
					m := s.metrics()
					if m.Damaged != 1 || m.DamagedFiles[0] != name || m.Corruptions != 1 {
						t.Errorf("%d corruptions, damaged: %v", m.Corruptions, m.DamagedFiles)
					}
					if m.Scrub.Damages != 1 || m.Scrub.Passes != 0 {
						t.Errorf("no scrub of that file: %+v", m.Scrub)
					}
				}
				told := "read found corruption; reads of the corrupt data will fail\" file=" + name
				if strings.Count(log.String(), told) != 1 {
					t.Errorf("%q is not logged once:\n%s", told, &log)
				}
				mustClose(t, s.db)
			})
		})
	}
}

// If a read reports corruption but the file on disk is intact, the quarantine is lifted, regardless
// of the scrub period.
func TestReadCorruptionThatTheScrubDoesNotFind(t *testing.T) {
	for _, period := range []time.Duration{scrubTestPeriod, -1} {
		synctest.Test(t, func(t *testing.T) {
			s := newScrubbed(t, nil)
			name, flipped := "", atomic.Bool{}
			right := func(o vfs.Op) error { // once the scrub looks
				if o.Kind == vfs.OpOpen && o.Name == name && flipped.CompareAndSwap(true, false) {
					s.flip(name, 10)
				}
				return nil
			}
			var log bytes.Buffer
			s.reopen(vfs.NewFault(s.disk, right), &log, period)
			name = s.file(datadir.FileTable)
			s.flip(name, 10)
			flipped.Store(true)
			if err := s.readers()["Get"](); !isCorrupt(err) {
				t.Fatal(err)
			}
			m := s.metrics()
			if m.Damaged != 0 || m.Corruptions != 1 || m.Scrub.Damages != 0 {
				t.Errorf("%d corruptions, damaged: %v", m.Corruptions, m.DamagedFiles)
			}
			if flipped.Load() || !strings.Contains(log.String(), "is readable again") {
				t.Errorf("the scrub has not looked:\n%s", &log)
			}
			s.holds("in the end", s.db)
			mustClose(t, s.db)
		})
	}
}

// Corruption in an obsolete SSTable that only an iterator uses is reported, but not quarantined.
func TestReadCorruptionOfAReplacedTable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScrubbed(t, nil)
		it := s.db.NewIter(IterOptions{}) // keeps its tables
		old := s.db.state.Load().version
		s.put("key000", "newer")
		if err := s.db.Compact(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
		met := 0
		for _, tables := range old.tables {
			for _, table := range tables {
				if !s.db.state.Load().has(table) {
					met++
					s.flip(table.name, 10)
				}
			}
		}
		for range it.All() {
		}
		if err := it.Err(); met == 0 || !isCorrupt(err) {
			t.Fatalf("%d tables of the iterator are replaced; %v", met, err)
		}
		if m := s.metrics(); m.Damaged != 0 || m.Corruptions != 1 || m.Scrub.Damages != 0 {
			t.Errorf("%d corruptions, damaged: %v", m.Corruptions, m.DamagedFiles)
		}
		_ = it.Close() // the error from before
		s.holds("in the end", s.db)
		mustClose(t, s.db)
	})
}

// A quarantined SSTable that a running compaction replaces leaves the quarantine.
func TestReadCorruptionGoesWithItsTable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScrubbed(t, nil)
		var armed atomic.Bool
		var listed atomic.Int32
		amid := func(o vfs.Op) error {
			if o.Kind != vfs.OpCreate || !strings.HasSuffix(o.Name, datadir.TableSuffix) || !armed.Load() ||
				listed.Load() > 0 {
				return nil
			}
			merged := make(map[uint64]bool) // and not only moved to another level
			s.db.mu.Lock()
			for m := range s.db.compactor.running {
				for _, t := range slices.Concat(m.Inputs[:]...) {
					merged[t.Num] = !m.Move
				}
			}
			s.db.mu.Unlock()
			for _, it := range s.db.scrub.items() {
				if it.table != nil && merged[it.table.meta.Num] &&
					s.db.scrub.quarantine(it.table, &CorruptError{File: it.table.name}) {
					listed.Add(1)
				}
			}
			return nil
		}
		log := new(bytes.Buffer)
		s.reopen(vfs.NewFault(s.disk, amid), log, scrubTestPeriod)
		armed.Store(true) // for whichever merge comes: one may begin by itself
		s.put("key000", "newer")
		if err := s.db.Flush(); err != nil {
			t.Fatal(err)
		}
		if err := s.db.Compact(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute) // Compact waits for no merge of listed tables
		synctest.Wait()
		if m := s.metrics(); listed.Load() == 0 || m.Damaged != 0 {
			t.Errorf("%d tables were damaged, these are: %v\n%s", listed.Load(), m.DamagedFiles, log)
		}
		mustClose(t, s.db)
	})
}

// A read-only database lists the corruption that reads find, and repairs nothing.
func TestReadCorruptionReadOnly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // which fails when a goroutine is left
		s := newScrubbed(t, nil)
		name := s.file(datadir.FileTable)
		mustClose(t, s.db)
		o := tinyOptions(s.disk)
		o.CacheBytes, o.ReadOnly = -1, true
		s.db = mustOpen(t, "data", o)
		s.flip(name, 10)
		if err := s.readers()["Get"](); !isCorrupt(err) {
			t.Fatal(err)
		}
		if m := s.metrics(); m.Damaged != 1 || m.Corruptions != 1 || m.Scrub.Damages != 0 {
			t.Errorf("%d corruptions, damaged: %v", m.Corruptions, m.DamagedFiles)
		}
		mustClose(t, s.db)
	})
}

// reopen has the database log to log and read its files through fsys.
func (s *scrubbed) reopen(fsys vfs.FS, log *bytes.Buffer, period time.Duration) {
	s.t.Helper()
	mustClose(s.t, s.db)
	o := tinyOptions(fsys)
	o.CacheBytes, o.ScrubPeriod = -1, period
	o.Logger = slog.New(slog.NewTextHandler(log, nil))
	s.db = mustOpen(s.t, "data", o)
	time.Sleep(time.Minute) // for the compactions of an idle database
	synctest.Wait()
}
