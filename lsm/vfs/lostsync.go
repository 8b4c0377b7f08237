package vfs

import (
	"errors"
	"slices"
)

// This file simulates a failed sync that loses data, in the in-memory file system [Mem]. An inject
// function is the callback with which a test makes the operations of a [Fault] fail. A Mem has two
// states of each file page and directory entry: the live one, which reads see, and the durable one,
// which survives a power loss. inode.go and mem_entry.go define them, and the lists of unsynced
// changes: inode.dirty for pages and Mem.pending for entries.

// lostSync is the error that an inject function returns to make a sync fail and drop the unsynced
// changes. See LostSync and EvictedSync.
type lostSync struct {
	err   error
	evict bool
}

func (e *lostSync) Error() string { return "injected lost sync: " + e.err.Error() }

func (e *lostSync) Unwrap() error { return e.err }

// LostSync returns an error for use by an inject function. It makes a Sync or SyncDir fail with err
// and marks the unsynced changes as clean, as some operating systems do after a write error. Reads
// still see the changes, but later syncs succeed without writing them, and a power loss discards
// them. A later sync covers only the file pages and directory entries that are written again. See
// Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020.
//
// The [Fault] must wrap a [Mem]. On other file systems, and for other operations, the operation
// simply fails with err.
func LostSync(err error) error { return &lostSync{err: err} }

// EvictedSync is like [LostSync], but also evicts the lost pages from the cache, so reads return
// the last durable contents. A file keeps its size, and the appended region reads as zeros.
// Directory entries for files revert to their durable state. Entries for directories are kept.
func EvictedSync(err error) error { return &lostSync{err: err, evict: true} }

// loseFileChanges drops the unsynced changes of h if err is a *lostSync and h belongs to a Mem. It
// returns the error that the sync should fail with.
func loseFileChanges(h File, err error) error {
	e, ok := errors.AsType[*lostSync](err)
	if !ok {
		return err
	}
	if f, ok := h.(*memFile); ok {
		f.m.mu.RLock()
		defer f.m.mu.RUnlock()
		f.n.mu.Lock()
		defer f.n.mu.Unlock()
		if !f.closed {
			f.n.loseLocked(e.evict)
			f.m.tick()
		}
	}
	return e.err
}

// loseDirChanges is loseFileChanges for the entries of dir.
func loseDirChanges(fs FS, dir string, err error) error {
	e, ok := errors.AsType[*lostSync](err)
	if !ok {
		return err
	}
	if m, ok := fs.(*Mem); ok {
		m.mu.Lock()
		defer m.mu.Unlock()
		if d, err := m.dirLocked(dir); err == nil {
			m.loseLocked(d, e.evict)
			m.tick()
		}
	}
	return e.err
}

// loseLocked makes later syncs skip the file's unsynced changes. With evict, it reverts the live
// pages to their durable contents instead. The caller holds n.mu.
func (n *inode) loseLocked(evict bool) {
	kept := n.dirty[:0]
	for _, d := range n.dirty {
		g := &n.pages[d.index]
		// After an unsynced truncation, pages that extend past the new size are not evicted. Their
		// durable contents would break the invariant that live bytes past the size are zero.
		canEvict := n.size >= n.durableSize || int64(d.index+1)*pageBytes <= n.size
		if evict && canEvict {
			g.live = g.durable
			g.dirty = 0
			g.owned = false
			continue
		}
		d.lost = true
		kept = append(kept, d)
		g.dirty = int32(len(kept)) // 1 + the page's new index in n.dirty
	}
	n.dirty = kept
	n.sizeLost = n.size != n.durableSize
}

// loseLocked makes later syncs of d skip its pending changes. With evict, it also reverts the
// entries of files to their durable state.
func (m *Mem) loseLocked(d *dirNode, evict bool) {
	for _, c := range m.pending {
		if slices.ContainsFunc(c.edits, func(e edit) bool { return e.dir == d }) {
			c.lost = append(c.lost, d)
			m.lost = true
		}
	}

	if !evict {
		return
	}

	for _, c := range m.pending {
		c.edits = slices.DeleteFunc(c.edits, func(e edit) bool {
			// Keep the edits of other directories, and those whose entry is a directory.
			if e.dir != d || e.to.dir != nil || d.live[e.name].dir != nil {
				return false
			}
			m.revertLocked(d, e.name)
			return true
		})
	}
	m.pending = slices.DeleteFunc(m.pending, func(c *change) bool { return len(c.edits) == 0 })
}

// revertLocked resets the live entry of a name to its durable entry, unless that is a directory.
func (m *Mem) revertLocked(d *dirNode, name string) {
	live := d.live[name]
	durable := d.durable[name]
	if live == durable || durable.dir != nil {
		return
	}

	edit{d, name, durable}.apply(d.live)
	if n := durable.file; n != nil {
		if n.links == 0 && n.handles == 0 { // its space has been released
			n.mu.RLock()
			m.space.restore(n.size)
			n.mu.RUnlock()
		}
		n.links++
	}

	if live.file != nil {
		live.file.links--
		m.releaseLocked(live.file)
	}
}

// lostIn reports whether a failed sync of d dropped the change, so that later syncs of d skip it.
func (c *change) lostIn(d *dirNode) bool { return slices.Contains(c.lost, d) }
