package lsm

import (
	"errors"

	"kvd/lsm/internal/remote"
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

// closeTier deletes the local files of moved SSTables, even those that a checkpoint still shares
// (tier_linked.go), and closes the caches of the object store and of a restore.
func (db *DB) closeTier() error {
	db.tiering.removeLinkedFiles(true)
	return errors.Join(db.tiering.cache.Close(), db.restore.cache.Close())
}
