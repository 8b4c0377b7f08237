package nodebackup

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
	"kvd/lsm/tier/tierurl"
	"kvd/replication/node"
)

// countingStore counts the reads of the parts of node n1.
type countingStore struct {
	tier.Store
	reads int
}

func (s *countingStore) ReadAt(ctx context.Context, name string, p []byte, off int64) error {
	if strings.HasSuffix(name, "/n1.json") {
		s.reads++
	}
	return s.Store.ReadAt(ctx, name, p, off)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestBackupReadsEarlierPartsOnce(t *testing.T) {
	t.Parallel()
	store, err := tierurl.Open(t.TempDir())
	check(t, err)
	defer store.Close()
	earlier := backup.Source{Dir: t.TempDir(), Node: "n1", Members: []string{"n1"}, Moment: time.Now().Add(-time.Hour)}
	db, err := lsm.Open(earlier.Dir, lsm.Options{})
	check(t, err)
	check(t, db.Close())
	_, err = backup.Save(t.Context(), store, earlier, nil)
	check(t, err)

	b, s := &Manager{data: t.TempDir()}, &countingStore{Store: store}
	db, err = lsm.Open(b.data, lsm.Options{})
	check(t, err)
	defer db.Close()
	b.id, b.node = db.ID(), node.New(db, node.Options{})
	part, err := b.saveCheckpoint(t.Context(), s, saveRequest{moment: time.Now()}, nil)
	check(t, err)
	_, err = b.list(t.Context(), s, part.Moment)
	check(t, err)
	if s.reads != 1 || b.status.Histories != 2 {
		t.Errorf("%d reads and %d histories, want 1 and 2", s.reads, b.status.Histories)
	}

	restarted := &Manager{id: b.id}
	_, err = restarted.list(t.Context(), s, time.Time{})
	check(t, err)
	if s.reads != 2 || restarted.status.Histories != 2 {
		t.Errorf("after a restart: %d reads and %d histories, want 2 and 2", s.reads, restarted.status.Histories)
	}
}

func TestFailedPruneIsReportedUntilOneSucceeds(t *testing.T) {
	testform.SkipWindows(t, "symbolic links need a privilege")
	t.Parallel()
	b := &Manager{data: t.TempDir(), allowed: new(AllowList), log: slog.New(slog.DiscardHandler)}
	db, err := lsm.Open(b.data, lsm.Options{})
	check(t, err)
	defer db.Close()
	b.id, b.node = db.ID(), node.New(db, node.Options{})
	schedule := Schedule{url: t.TempDir(), keep: 1}
	obstacle := filepath.Join(schedule.url, "pruned")
	check(t, os.Symlink("missing", obstacle))
	for i, wantsError := range []bool{false, true, false} {
		check(t, b.saveAndPrune(t.Context(), schedule, time.Now().Add(time.Duration(i-3)*time.Minute)))
		if s := b.Snapshot(); (s.PruneError != "") != wantsError || s.Error != "" {
			t.Fatalf("after backup %d: %+v", i, s)
		}
		if wantsError {
			check(t, os.Remove(obstacle))
		}
	}
}
