package standalone

import (
	"context"
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
)

// On a full disk the engine keeps a reserve of free space, and accepts only batches that consist of
// deletes or have AllowWhenFull set. This file decides which other batches may use the reserve.
//
// A client's deletion may also have to put records: the record of a new round of versions, the
// siblings that it does not cover, or their entry in the expiry index. As in a cluster, a
// conditional write may also replace a value with one that is no larger, which is how a front end
// removes a part of a value or changes its expiry time.

// applyBatch applies b without a sync. If the disk is full and b adds no data, it uses the reserve.
// The caller holds the locks of the commit.
func (s *Store) applyBatch(ctx context.Context, b *writeBatch) error {
	staged := s.stageJournal(b.b)
	err := s.db.ApplyContext(ctx, b.b, lsm.NoSync)
	if errors.Is(err, lsm.ErrDiskFull) && !errors.Is(err, lsm.ErrInDoubt) && !s.addsData(b) {
		b.b.AllowWhenFull()
		err = s.db.ApplyContext(ctx, b.b, lsm.NoSync)
	}
	s.finishJournal(b.b, staged, replica.IsVisible(err))
	return err
}

// addsData reports whether b puts an object that may not use the reserve.
func (s *Store) addsData(b *writeBatch) (adds bool) {
	// Conditional writes must leave the last part of the reserve to deletions; see
	// replica.MayRewrite.
	mayRewrite := b.isDeletion || (b.isConditional && replica.MayRewrite(s.db.Disk()))
	b.b.Each(func(kind lsm.Kind, key, object []byte) bool {
		switch {
		case kind != lsm.KindPut || key[0] != objectPrefix:
		// A deletion or an internal record adds no user data.
		case replica.IsPromotionRecord(key[1:]) && s.promotions.Take(s.db.Disk(), b.b):
			// "kvd mirror promote" must be able to end a mirror on a full disk, so its record has a
			// small allowance of its own in the reserve.
		default:
			adds = !mayRewrite || s.grows(key[1:], object)
		}
		return !adds
	})
	return adds
}

// grows reports whether the values in object are larger than the stored values of key.
func (s *Store) grows(key, object []byte) bool {
	var next version.Object
	old, err := s.Object(key)
	if err == nil {
		next, err = decodeValues(object, key)
	}
	return err != nil || next.SiblingsBytes() > old.SiblingsBytes()
}

// checkFreeSpace is called for each put of a transaction on a full disk. It fails the current step
// (see Txn.Step) if the put would add data. Failing the commit instead would also fail the
// deletions of the other steps. A put counts as conditional if its step has read a key.
func (t *Txn) checkFreeSpace(key, value []byte) {
	if t.hasRead && replica.MayRewrite(t.s.db.Disk()) {
		at := len(t.buf)
		old := t.read(key) // unlike Get, it never replaces the buffer
		t.buf = t.buf[:at]
		if old.Version > 0 && len(value) <= len(old.Value) {
			return
		}
	}
	t.s.diskRefusals.Add(1)
	t.Fail(lsm.ErrDiskFull)
}

// DiskRefusals returns the number of writes that were refused for lack of space before they reached
// the engine, which counts the others.
func (s *Store) DiskRefusals() uint64 { return s.diskRefusals.Load() }
