package lsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/remote"
	"kvd/lsm/tier"
	"kvd/sstable"
)

// fileBytes is the size of what the disk has of the table.
func (t *table) fileBytes() int64 {
	if t.remote != nil {
		return t.remote.bytes
	}
	return int64(t.meta.Bytes)
}

// verifyRemote checks a cold table with that tail. Its object is read only when a read has met
// damage: a scrub does not fetch what nobody wants. That it is there compareObjects finds out.
func (t *table) verifyRemote(tail io.ReaderAt) (failed []error, err error) {
	fresh, err := t.readerOf(tail, nil)
	if err != nil {
		return nil, err
	}
	defer fresh.Close()
	if t.sawCorruption.Load() {
		if err := t.findObject(); err != nil { // what was kept of it may still be whole
			failed = append(failed, err)
		}
		found := fresh.Failures(maxReportedDamages)
		if t.db.tiering.cache.DropCorrupt(t.meta.Object, found) { // the object itself may be whole
			found = fresh.Failures(maxReportedDamages)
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

// findObject fails if the object of a cold table is not there as it was.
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

// repairRemote takes the tail of a cold table from its object and looks whether the table is whole
// then. It is written over and not replaced: a checkpoint has the same file, and says by it that it
// needs the object.
//
// If the object is not whole, what memory and the disk have kept of it may be.
func (sc *scrubber) repairRemote(ctx context.Context, t *table) error {
	s := sc.db.acquireState() // no compaction can have it: it is damaged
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
	sc.db.mu.Lock()
	defer sc.db.mu.Unlock()
	sc.db.compactor.picker.Forget()
	if delete(sc.db.quarantined, t.meta.Num); err != nil {
		sc.db.quarantined[t.meta.Num] = t.name
	} else {
		t.sawCorruption.Store(false)
	}
	return err
}

func (tm *tierManager) fetchTail(t *table) error {
	tail := make([]byte, t.remote.bytes)
	from := int64(t.meta.Bytes) - t.remote.bytes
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
	return fillTail(f, tail)
}

// verifyRemoteNow reads all of a cold table.
func (t *table) verifyRemoteNow() error {
	f, err := t.db.opts.FS.Open(t.name)
	if err != nil {
		return datadir.MissingFile(t.name, err)
	}
	defer f.Close()
	failed, err := t.verifyRemote(f)
	return errors.Join(append(failed, err)...)
}
