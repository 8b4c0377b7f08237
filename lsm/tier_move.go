package lsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/pacing"
	"kvd/lsm/internal/remote"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// This file moves one SSTable to the object store or back, for moveTables (tier.go). An SSTable in
// the store is called remote, and has up to three parts:
//
//   - The object is the whole file, in the store.
//   - The tail file is a local copy of its end, with the filter and the index (remote_table.go).
//   - The optional stub file keeps a small part of each value on the local disk (tier_stubs.go).
//
// The manifest lists the database's objects to which no SSTable refers, whether not yet or no
// longer. They are called dropped, and reconcile (tier_gc.go) deletes them after Tier.Keep.

// moveOut moves t to the object store, unless t cannot be claimed.
//
// The last step is a manifest edit that replaces the local SSTable with the remote one. Until then
// no SSTable refers to the new object or the new files, so an error or a crash loses nothing. As
// with any removed SSTable, the local file is deleted only when that edit is durable and no reader
// remains.
func (tm *tierManager) moveOut(ctx context.Context, t *table) error {
	level, release := tm.db.claim(t)
	if release == nil {
		return nil
	}
	defer release()

	// Verify all checksums, so that a corrupt file is not uploaded. With this context, both the
	// verification and the upload pause for a busy server; see compactor.yieldToServer.
	ctx = pacing.With(ctx, tm.db.compactor.yieldToServer)
	verified, err := t.openVerified(ctx)
	if err != nil {
		t.reportError(err)
		return err
	}
	defer verified.reader.Load().Close()

	// Record the object as dropped before it exists, so that reconcile deletes it if the move is
	// interrupted.
	//
	// This edit must also precede any change to the tail file. Suppose that an earlier move of t
	// has failed in its final edit. That edit may still have reached the disk, and a restart would
	// then need the tail file of that move. The first edit after a failure writes a new manifest
	// without the failed edit (see DB.install), so recordObject makes the old tail file unneeded.
	meta := *t.meta
	meta.Object = sstable.ObjectID{Owner: tm.owner.Load(), Number: datadir.RandomID()}
	if err := tm.recordObject(meta.Num, meta.Object, tm.db.age()); err != nil {
		return err
	}

	// Write the parts of the remote SSTable: the tail file, the object and the stub file. The
	// variable mark counts the failed syncs of the directory so far. dirSync.Sync fails if there
	// has been another since, because that may have lost the name of the tail file.
	mark := tm.db.dirSync.Mark()
	err = tm.writeTail(t)
	if err == nil {
		err = tm.db.dirSync.Sync(mark)
	}
	if err != nil {
		_ = tm.db.remover.Remove(datadir.TailName(tm.db.dir, meta.Num))
		return fmt.Errorf("write the tail file of %s: %w", t.name, err)
	}

	if err := tm.upload(ctx, manifest.ObjectName(meta.Num, meta.Object), t); err != nil {
		_ = tm.db.remover.Remove(datadir.TailName(tm.db.dir, meta.Num))
		return fmt.Errorf("move %s to the object store: %w", t.name, err)
	}

	if tm.db.opts.Tier.Stub != nil {
		// Stubs can be rebuilt, and the move must proceed even if the disk is too full for them.
		if _, err := tm.writeStubs(ctx, verified); err != nil {
			tm.db.log.Warn("cannot write the stubs of a remote SSTable; will retry later",
				"error", err)
		}
	}

	// Replace the local SSTable. DeletedObjects takes the object off the list of dropped objects,
	// and deletes nothing from the store.
	err = tm.db.install(&manifest.Edit{
		DeletedObjects: []uint64{meta.Object.Number},
		Added:          []LevelTable{{Level: level, Meta: &meta}},
		Removed:        []manifest.RemovedTable{{Level: level, Num: meta.Num}},
	}, nil)
	if err != nil {
		tm.removeStubs(meta.Num)
		return err
	}

	t.hasMovedOut.Store(true)
	tm.movedOut.Add(1)
	tm.moveFailure.Store(nil) // loop clears it only after moveTables, which may run for hours
	// Copy the recently read parts of the local file to the cache, which saves requests for them.
	tm.cache.Warm(meta.Object, t.file, int64(meta.Bytes), t.usage)
	return nil
}

// upload writes t to the store and verifies its size and two samples, because some servers report
// success but store different data.
func (tm *tierManager) upload(ctx context.Context, name string, t *table) error {
	size := int64(t.meta.Bytes)
	// One deadline covers the upload and the three requests that verify it. It allows a minute,
	// plus the time to transfer the file at the slowest rate.
	timeout := 6*remote.RequestTimeout + time.Duration(size/remote.MinTransferRate)*time.Second
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	store := tm.db.opts.Tier.Store
	tm.cache.Requests.Add(1)
	if err := store.Put(ctx, name, pacing.Reader(ctx, t.file), size); err != nil {
		tm.cache.RecordFailure()
		return err
	}

	got, err := store.Size(ctx, name)
	if err != nil {
		return err
	}
	if got != size {
		return fmt.Errorf("%w: object %s has %d bytes, expected %d", errUpload, name, got, size)
	}

	// The sample at the end covers the footer. The random one detects bytes that were inserted.
	for _, off := range []int64{max(size-uploadSampleBytes, 0), rand.Int64N(size)} {
		n := min(uploadSampleBytes, size-off)
		local := make([]byte, n)
		stored := make([]byte, n)
		if _, err := t.file.ReadAt(local, off); err != nil && err != io.EOF {
			return err
		}
		if err := store.ReadAt(ctx, name, stored, off); err != nil {
			return err
		}
		if !bytes.Equal(local, stored) {
			return fmt.Errorf("%w: object %s differs at offset %d", errUpload, name, off)
		}
	}

	return nil
}

const uploadSampleBytes = 4096

var errUpload = errors.New("upload verification failed")

// writeTail copies everything after the data blocks of t to its tail file.
func (tm *tierManager) writeTail(t *table) error {
	from := int64(t.reader.Load().Properties().DataBytes)
	tail := make([]byte, int64(t.meta.Bytes)-from)
	if n, err := t.file.ReadAt(tail, from); n < len(tail) {
		return err
	}

	f, err := tm.db.opts.FS.Create(datadir.TailName(tm.db.dir, t.meta.Num))
	if err != nil {
		return err
	}
	return writeAndCloseTail(f, tail)
}

// writeAndCloseTail writes tail to f, syncs f and closes it.
func writeAndCloseTail(f vfs.File, tail []byte) error {
	_, err := f.WriteAt(tail, 0)
	if err == nil {
		err = f.Sync()
	}
	if closeErr := f.Close(); err == nil {
		err = closeErr
	}
	return err
}

// moveBack rewrites a remote SSTable as a local one, unless it cannot be claimed. The manifest edit
// that replaces t, in copyTable (scrub_repair.go), also drops its object.
func (tm *tierManager) moveBack(t *table) error {
	level, release := tm.db.claim(t)
	if release == nil {
		return nil
	}
	defer release()

	err := tm.db.copyTable(t, level)
	if err == nil {
		tm.movedBack.Add(1)
	}
	t.reportError(err)
	return err
}

// claim gives the caller the exclusive right to replace t, as a compaction has for its inputs, and
// returns the level of t. Until the caller calls release, t stays open, compactions avoid it, and
// Close waits. release is nil if t is busy, quarantined or obsolete, or if the DB is closing.
func (db *DB) claim(t *table) (level int, release func()) {
	db.mu.Lock()
	defer db.mu.Unlock()

	s := db.state.Load()
	if !db.canClaimLocked(t) || !s.has(t) {
		return 0, nil
	}

	level = slices.IndexFunc(s.version.tables[:], func(tables []*table) bool {
		return slices.Contains(tables, t)
	})
	s = db.acquireState() // keeps the table open
	db.busy[t.meta.Num] = true
	db.jobs++

	return level, func() {
		db.releaseState(s)
		db.mu.Lock()
		defer db.mu.Unlock()
		db.jobs--
		delete(db.busy, t.meta.Num)
		db.compactor.picker.Forget() // its cached searches have skipped t
		db.work.Broadcast()
	}
}

// canClaimLocked reports whether t is available to claim. An SSTable is busy while a compaction or
// another claim has it, and quarantined if it is corrupt (quarantine.go). The caller holds mu.
func (db *DB) canClaimLocked(t *table) bool {
	return !db.closing && !db.busy[t.meta.Num] && db.quarantined[t.meta.Num] == ""
}
