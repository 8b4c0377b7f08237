package lsm

import (
	"errors"
	"maps"
	"testing"

	"kvd/lsm/ingest"
	"kvd/lsm/vfs"
)

func TestIngestBuildsTablesInPlace(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "d", tinyOptions(disk))
	pauseCompactions(db)
	check(t, db.Put([]byte("b"), []byte("old"), NoSync))
	var kept IngestWriter
	check(t, db.Ingest(t.Context(), nil, IngestOptions{
		Build: func(w IngestWriter) error {
			kept = w
			return errors.Join(w.EndTable(), w.Put([]byte("a"), []byte("1")), w.Put([]byte("b"), []byte("2")),
				w.EndTable(), w.EndTable(), w.Put([]byte("x"), []byte("3")))
		},
		Overlay: func(b *Batch, get func([]byte) ([]byte, error)) error {
			value, err := get([]byte("x"))
			b.Put([]byte("a"), value)
			return err
		},
	}))
	tables := 0
	for _, level := range db.Metrics().Levels {
		tables += level.Tables
	}
	if tables != 4 || kept.Put([]byte("z"), nil) == nil {
		t.Errorf("%d tables, want one flushed, two built and the overlay; or the writer is still usable", tables)
	}
	want := map[string]string{"a": "3", "b": "2", "x": "3"}
	if got := contentsOf(t, disk.Crash(nil, vfs.KeepNone), "d"); !maps.Equal(got, want) {
		t.Errorf("after a crash: %v", got)
	}
	mustClose(t, db)
}

func TestFailedBuildChangesNothing(t *testing.T) {
	db, errGaveUp := mustOpen(t, "d", tinyOptions(vfs.NewMem())), errors.New("gave up")
	defer mustClose(t, db)
	for want, next := range map[error]func(w IngestWriter) error{
		errGaveUp: func(w IngestWriter) error { return errors.Join(w.Put([]byte("c"), nil), errGaveUp) },
		ingest.ErrOrder: func(w IngestWriter) error {
			_ = w.Put([]byte("b"), nil) // the error is permanent
			return nil
		},
	} {
		err := db.Ingest(t.Context(), nil, IngestOptions{Build: func(w IngestWriter) error {
			return errors.Join(w.Put([]byte("b"), nil), w.EndTable(), next(w))
		}})
		if _, missing := db.Get([]byte("b")); !errors.Is(err, want) || !errors.Is(missing, ErrNotFound) {
			t.Errorf("Ingest: %v, want %v; Get: %v", err, want, missing)
		}
		check(t, db.Check()) // no table is left over
	}
	if db.Ingest(t.Context(), []string{"x.sst"}, IngestOptions{Build: func(IngestWriter) error { return nil }}) == nil {
		t.Error("paths and Build were accepted together")
	}
}

func TestNoFillIteratorLeavesCacheEmpty(t *testing.T) {
	db := mustOpen(t, "d", Options{FS: vfs.NewMem()})
	defer mustClose(t, db)
	want := writesBetween(0, 500, "a value that fills several blocks")
	want.apply(t, db, NoSync)
	check(t, db.Flush())
	for _, noFill := range []bool{true, false} {
		got := drainPairs(t, db.NewIter(IterOptions{NoFill: noFill}))
		if cached := db.Metrics().Cache.UsedBytes; len(got) != len(want) || (cached == 0) != noFill {
			t.Errorf("NoFill %t: %d pairs, %d bytes in the cache", noFill, len(got), cached)
		}
	}
}
