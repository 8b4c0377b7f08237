package lsm

import (
	"context"
	"errors"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/remote"
	"kvd/sstable"
)

// This file opens and closes tierManager (tier.go) and its cache of data from the object store.

// open initializes tm and, if there is an object store, creates the cache.
func (tm *tierManager) open() (err error) {
	tm.stillOpen = make(map[uint64]struct{})
	tm.claims.tm = tm
	tm.token = make(chan struct{}, 1)
	tm.marked.due = make(chan struct{}, 1)
	tm.fill.due = make(chan struct{}, 1)
	if tm.db.opts.Tier.Store == nil {
		return nil
	}

	tm.cache, err = remote.NewCache(tm.db.ctx, tm.db.opts.FS, tm.db.dir, tm.db.opts.Tier.Store,
		tm.db.opts.Tier.CacheBytes, tm.db.opts.ReadOnly)
	if err == nil {
		tm.db.limitRemoteCache(tm.cache)
	}
	return err
}

// limitRemoteCache limits the disk space and the memory of c. The file of the cache never shrinks,
// so it must not grow into the disk reserve (see the package comment), or into the space for the
// SSTables that a restore ([RestoreSource]) has yet to download from a backup. Each of the cache's
// buffers is limited to Options.bufferBytes, which grows with the memtable and the block cache.
func (db *DB) limitRemoteCache(c *remote.Cache) {
	c.MayGrow = func() bool {
		s := db.disk.State()
		if s.Capacity > 0 {
			signal(db.disk.wake) // so that the next call sees a new measurement
		}
		if s.IsLow {
			return false
		}
		return db.opts.Restore == nil || db.restore.remainingBytes() < s.Available
	}

	if !db.opts.ReadOnly {
		c.LimitMemory(db.opts.bufferBytes())
	}
}

// signOffWait is how long the store may delay Close.
const signOffWait = 5 * time.Second

// signOff does, at the start of Close, the work that cannot wait for the next Open:
//
//   - It writes a marker. A clone of the disk that was made while this database ran does not know
//     that marker, and so learns that it must not delete the objects.
//   - It deletes the claims that hard links make redundant, which it can no longer tell after a
//     restart of the machine.
//
// A database that has been open only briefly makes no request, so that markers do not accumulate.
func (tm *tierManager) signOff() {
	db := tm.db
	isWorking := !tm.stopped.Load() && tm.outage.Load() == nil && db.failure.Load() == nil
	if !tm.hasMarked.Load() || !isWorking || db.beginCall() != nil {
		return
	}
	defer db.endCall()

	if tm.anyRemoteTable() == nil {
		return
	}
	if err := tm.markAndHonorClaims(); err != nil {
		db.log.Info("cannot update the object store before closing", "error", err)
	}
}

func (tm *tierManager) markAndHonorClaims() error {
	ctx, cancel := context.WithTimeout(tm.db.ctx, signOffWait)
	defer cancel()
	select {
	case tm.token <- struct{}{}:
		tm.stopped.Store(true) // an abandoned request must not overlap with a reconcile
		defer func() { <-tm.token }()
	case <-ctx.Done():
		return ctx.Err()
	}

	// A hung file server ignores the context, and must not block Close.
	await := func(request func() error) error {
		result := make(chan error, 1)
		go func() { result <- request() }()
		select {
		case err := <-result:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	// Any object shows that this is the right store. A clone may have deleted the last marker.
	id := sstable.ObjectID{Owner: tm.owner.Load(), Number: datadir.RandomID()}
	var claims listing
	if err := await(func() (err error) {
		var hasObjects bool
		prefix := manifest.ObjectPrefix(id.Owner)
		claims, hasObjects, err = tm.claims.listClaims(ctx, id.Owner, prefix)
		if err == nil && !hasObjects {
			return errOtherStore
		}
		return err
	}); err != nil {
		return err
	}

	if err := tm.recordObject(markerTable, id, tm.db.age()); err != nil {
		return err
	}
	return await(func() error {
		if err := tm.putMarker(ctx, id); err != nil {
			return err
		}
		return tm.honorClaims(ctx, claims)
	})
}

// closeTier deletes the local files of moved SSTables, even those that a checkpoint still shares
// (tier_linked.go), and closes the caches of the object store and of a restore.
func (db *DB) closeTier() error {
	db.tiering.removeLinkedFiles(true)
	return errors.Join(db.tiering.cache.Close(), db.restore.cache.Close())
}
