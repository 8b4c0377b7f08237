package lsm

import (
	"sync"
	"sync/atomic"

	"kvd/lsm/vfs"
)

// linkedFiles tracks the disk space that checkpoints keep for SSTables that have moved to the
// object store.
//
// A checkpoint shares the file of an SSTable through a hard link, so a move frees the space only
// when that checkpoint is deleted. Until then the space must count as about to be freed, or further
// SSTables would move for the same excess. Nothing reports the deletion of a checkpoint. The
// database therefore keeps its own link to the file, which takes no space, and watches the number
// of links. After a crash, recovery removes such a file like any other that is obsolete.
//
// A checkpoint may never be deleted. It may also be opened as a database, which then keeps the same
// file for the sake of this one. A disk that is about to reject writes therefore does not wait: it
// removes its own links, and moves SSTables for as long as space is low.
type linkedFiles struct {
	mu     sync.Mutex
	tables []*table // closed

	bytes atomic.Int64 // the size of their files
}

// keepsLinkedFile reports whether the file of an obsolete, local SSTable must stay for now. That is
// so if a checkpoint shares it, and the SSTable has moved out of a disk that is too full.
func (tm *tierManager) keepsLinkedFile(t *table) bool {
	space := tm.db.disk.State()
	isTooFull := float64(space.Used()) > tm.db.opts.Tier.DiskFull*float64(space.Capacity)
	if !t.hasMovedOut.Load() || !isTooFull || space.IsLow || !t.isLinked() {
		return false
	}

	tm.linked.mu.Lock()
	defer tm.linked.mu.Unlock()
	tm.linked.tables = append(tm.linked.tables, t)
	tm.linked.bytes.Add(int64(t.meta.Bytes))
	return true
}

// isLinked reports whether a checkpoint shares the file of t.
func (t *table) isLinked() bool {
	inode, _ := vfs.StatInode(t.db.opts.FS, t.name) // a move or a removal reports the error
	return inode.Links > 1
}

// removeLinkedFiles removes the kept files that no checkpoint shares any longer or, if all is set,
// every kept file.
func (tm *tierManager) removeLinkedFiles(all bool) {
	tm.linked.mu.Lock()
	defer tm.linked.mu.Unlock()

	var kept []*table
	for _, t := range tm.linked.tables {
		if !all && t.isLinked() {
			kept = append(kept, t)
			continue
		}
		if err := tm.db.remover.Remove(t.name); err != nil {
			tm.db.log.Warn("cannot remove an obsolete SSTable", "file", t.name, "error", err)
		}
		tm.linked.bytes.Add(-int64(t.meta.Bytes))
	}
	tm.linked.tables = kept
}

// numbers returns the numbers of the SSTables whose files are kept.
func (l *linkedFiles) numbers() (all []uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, t := range l.tables {
		all = append(all, t.meta.Num)
	}
	return all
}
