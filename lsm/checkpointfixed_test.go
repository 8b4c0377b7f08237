package lsm_test

import (
	"errors"
	"path/filepath"
	"testing"

	"kvd/lsm"
)

// The pause of a backup ends as soon as the checkpoints are fixed, so they must have no later write.
func TestFixedCheckpointHasNoLaterWrite(t *testing.T) {
	db, err := lsm.Open(t.TempDir(), lsm.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	dir, key, late := filepath.Join(t.TempDir(), "checkpoint"), []byte("late"), errors.New("not called")
	ctx := lsm.OnCheckpointFixed(t.Context(), func() {
		var b lsm.Batch
		b.Put(key, nil)
		late = errors.Join(db.Apply(&b, lsm.NoSync), db.Flush())
	})
	if err := db.CheckpointContext(ctx, dir); err != nil || late != nil {
		t.Fatal(err, late)
	}
	copied, err := lsm.Open(dir, lsm.Options{ReadOnly: true})
	if err != nil {
		t.Fatal(err)
	}
	defer copied.Close()
	if _, err := copied.Get(key); !errors.Is(err, lsm.ErrNotFound) {
		t.Errorf("the later write is in the checkpoint: %v", err)
	}
}
