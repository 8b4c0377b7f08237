package lsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/remote"
	"kvd/lsm/tier"
	"kvd/sstable"
)

// This file scrubs and repairs remote SSTables. The whole file of such an SSTable is an object in
// the object store, and its end, with the filter and the index, is also in a local tail file; see
// remote_table.go.

// fileBytes returns the size of the local file of t.
func (t *table) fileBytes() int64 {
	if t.remote != nil {
		return t.remote.bytes
	}
	return int64(t.meta.Bytes)
}

// verifyRemote verifies the given tail of a remote SSTable. A scrub should not download cold data,
// so it verifies the object too only if a read has found corruption. tierManager.reconcile checks
// that the object exists.
//
// err means that the verification could not be completed, because the tail is corrupt or the store
// is unreachable. Otherwise failed lists the corruption that was found in the object.
func (t *table) verifyRemote(tail io.ReaderAt) (failed []error, err error) {
	// The file records its large reads here, by offset. The method fresh.Failures reads one block
	// at a time, so these are the sizes of the large blocks, which DropCorrupt needs.
	largeBlocks := map[int64]int{}
	file := t.remoteFile(tail)
	file.LargeReads = largeBlocks
	fresh, err := file.NewReader(t.meta, nil, math.MaxInt64) // reads and verifies the whole tail
	if err != nil {
		return nil, datadir.WithFile(err, t.name)
	}
	defer fresh.Close()

	if t.sawCorruption.Load() {
		if err := t.findObject(); err != nil { // the cached data may still be intact
			failed = append(failed, err)
		}
		found := fresh.Failures(maxReportedCorruptions)
		// The corruption may be only in the cache, so drop those parts and read them again.
		if t.db.tiering.cache.DropCorrupt(t.meta.Object, found, largeBlocks) {
			found = fresh.Failures(maxReportedCorruptions)
		}
		failed = append(failed, found...)
	}

	for _, err := range failed {
		if errors.Is(err, ErrTierAway) {
			return nil, err
		}
	}
	return failed, nil
}

// findObject fails if the object of t is missing or has the wrong size.
func (t *table) findObject() error {
	ctx, cancel := context.WithTimeout(t.db.ctx, remote.RequestTimeout)
	defer cancel()

	t.db.tiering.cache.Requests.Add(1)
	size, err := t.db.opts.Tier.Store.Size(ctx, t.remote.object)
	switch {
	case errors.Is(err, tier.ErrNotFound):
		if err := t.db.tiering.checkSameStore(ctx); err != nil {
			return err
		}
		return datadir.CorruptAt(t.name, -1, fmt.Sprintf("object %s is missing", t.remote.object))
	case err == nil && size != int64(t.meta.Bytes):
		return datadir.CorruptAt(t.name, size,
			fmt.Sprintf("object %s has an unexpected size of %d bytes",
				t.remote.object, size))
	}
	return remote.AsUnavailable(err)
}

// repairRemote restores the tail file of t from its object and verifies the SSTable again. It
// overwrites the file in place, because a checkpoint's hard link to it is what protects the object
// from deletion; see tier_gc.go.
//
// If the SSTable is still corrupt, repairRemote tries to rewrite it from the data in the caches.
func (sc *scrubber) repairRemote(ctx context.Context, t *table) error {
	// There is no need to reserve t against compactions with DB.claim. A compaction cannot rewrite
	// a corrupt SSTable, only drop it, and the read state keeps it open even then.
	s := sc.db.acquireState()
	if s == nil {
		return ErrClosed
	}
	defer sc.db.releaseState(s)

	err := sc.db.tiering.fetchTail(t)
	if err == nil {
		err = t.verifyRemoteNow()
	}
	if err != nil && !errors.Is(err, ErrTierAway) {
		return sc.rewriteTable(ctx, t)
	}

	// An SSTable in quarantine is excluded from compactions. t stays there if the store was
	// unreachable, because it is then not known to be repaired.
	sc.db.mu.Lock()
	defer sc.db.mu.Unlock()

	sc.db.compactor.picker.Forget() // its cached searches may have excluded t
	delete(sc.db.quarantined, t.meta.Num)
	if err != nil {
		sc.db.quarantined[t.meta.Num] = t.name
	} else {
		t.sawCorruption.Store(false)
	}
	return err
}

// fetchTail overwrites the tail file of t with the end of its object.
func (tm *tierManager) fetchTail(t *table) error {
	tail := make([]byte, t.remote.bytes)
	from := int64(t.meta.Bytes) - t.remote.bytes
	// The argument true marks a bulk request, which may be slow on a healthy store.
	if err := tm.cache.Request(t.remote.object, tail, from, true); err != nil {
		return fmt.Errorf("fetch the tail of %s: %w", t.name, err)
	}

	id := sstable.ID{Num: t.meta.Num, UID: t.meta.UID}
	if got, err := sstable.ReadID(&remote.File{Tail: bytes.NewReader(tail), TailOffset: from},
		int64(t.meta.Bytes)); err != nil || got != id {
		return datadir.CorruptAt(t.name, -1, "the object belongs to a different SSTable")
	}

	f, err := tm.db.opts.FS.OpenReadWrite(t.name)
	if err != nil {
		return err
	}
	return writeAndCloseTail(f, tail)
}

// verifyRemoteNow calls verifyRemote with the tail file on disk.
func (t *table) verifyRemoteNow() error {
	f, err := t.db.opts.FS.Open(t.name)
	if err != nil {
		return datadir.MissingFile(t.name, err)
	}
	defer f.Close()
	failed, err := t.verifyRemote(f)
	return errors.Join(append(failed, err)...)
}
