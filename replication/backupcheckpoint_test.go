package replication

import (
	"errors"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// A replica can store part of the first transaction before it learns of the new feature level.
func TestCheckpointIsNotIndependentOnceVotersHaveRaisedTheLevel(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		l := newLocalClusterOn(t, 3, func(int) lsm.Options { return lsm.Options{FS: vfs.NewMem()} },
			switches{InitialLevel: true})
		var first *BackupCheckpoints
		for _, c := range slices.Backward(l.nodes) {
			first, _ = c.BackupCheckpoints(filepath.Join(dir, string(c.options.Self)))
		}
		time.Sleep(time.Second)
		if l.down[2].Store(true); first.WereRequired(t.Context()) {
			t.Fatal("a cluster without transactions needs a pause while one member is down")
		}
		voter := l.nodes[1]
		voter.mu.Lock()
		raised, disk := *voter.core.Env.Topology, voter.core.Env.Config.Disk
		voter.mu.Unlock()
		store := EngineStore{DB: voter.node.db}
		votes, err := replica.LoadVotes(store, disk)
		raised.Level = ring.Transactions
		votes.Value.Data = raised.AppendTo(nil)
		if err := errors.Join(err, replica.SaveVotes(store, disk, &votes)); err != nil {
			t.Fatal(err)
		}
		if l.down[2].Store(false); first.AreRequired() || !first.WereRequired(t.Context()) {
			t.Error("the vote of another member for the feature level was not found")
		}
	})
}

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
