package vfs

import (
	"bytes"
	"sync"
)

const (
	sectorBytes = 512  // unit of atomic disk writes
	pageBytes   = 4096 // unit of copy-on-write sharing

	// maxFileBytes bounds the size of the page table after a write far beyond the end of a file.
	maxFileBytes = 1 << 34
)

// block is the content of a page. It is immutable once more than one page or disk refers to it.
type block [pageBytes]byte

// page is 4 KiB of a file. Reads see live, and durable survives a crash. A nil block is all zeros.
//
// Invariant: a page that is not dirty has live == durable, and does not own the block.
type page struct {
	live, durable *block
	dirty         int32 // 1 + index in inode.dirty; 0 if clean
	owned         bool  // live is not shared and may be written in place
}

// dirtyPage records, for each sector of a page, the value of Mem.clock at its last write. 0 means
// that the sector has not been written since the last sync.
type dirtyPage struct {
	index   int
	written [pageBytes / sectorBytes]uint64
	lost    bool // dropped by a failed sync; later syncs skip it until it is rewritten
}

// inode is the content of one file of a Mem. Sharing blocks by copy on write makes a crashed disk
// cost a page table, not a copy of every byte, so that a test can afford a crash at every step.
//
// Invariants: live bytes at or past size are zero, durable bytes at or past durableSize are zero;
// pages past the end of the table are holes; dirty lists the dirty pages, each once.
type inode struct {
	id uint64 // immutable; preserved by a crash

	// Guarded by mu, which is taken after Mem.mu.
	mu          sync.RWMutex
	pages       []page
	dirty       []dirtyPage
	size        int64
	durableSize int64
	sizeLost    bool   // like dirtyPage.lost, for the size
	written     uint64 // time of the last write or truncation; 0 if fully synced

	// Guarded by Mem.mu.
	links   int // directory entries
	handles int // open files and locks
	locked  bool
}

// readLocked copies live bytes at off into p and returns their number. The caller holds n.mu at
// least for reading.
func (n *inode) readLocked(p []byte, off int64) int {
	if off >= n.size {
		return 0
	}

	p = p[:min(int64(len(p)), n.size-off)]
	for rest := p; len(rest) > 0; {
		i := int(off / pageBytes)
		at := int(off % pageBytes)
		part := rest[:min(len(rest), pageBytes-at)]
		if i < len(n.pages) && n.pages[i].live != nil {
			copy(part, n.pages[i].live[at:])
		} else {
			clear(part)
		}
		rest = rest[len(part):]
		off += int64(len(part))
	}

	return len(p)
}

// writeLocked writes p at off and extends the file if necessary. An empty write never extends it.
// The caller holds n.mu and has reserved the space.
func (n *inode) writeLocked(p []byte, off int64, now uint64) {
	if len(p) == 0 {
		return
	}

	n.written = now
	n.sizeLost = false
	n.size = max(n.size, off+int64(len(p)))
	for len(p) > 0 {
		i := int(off / pageBytes)
		at := int(off % pageBytes)
		w := min(len(p), pageBytes-at)
		if w == pageBytes && bytes.Equal(p[:w], zeroBlock[:]) {
			// The WAL is preallocated by writing zeros. Store them as a hole to save memory.
			n.punchHoleLocked(i, now)
			p = p[w:]
			off += int64(w)
			continue
		}
		copy(n.ownLocked(i, at, at+w, now)[at:], p[:w])
		p = p[w:]
		off += int64(w)
	}
}

// truncateLocked sets the size. It zeroes the truncated bytes, which is an unsynced change like any
// other write. The caller holds n.mu.
func (n *inode) truncateLocked(size int64, now uint64) {
	n.written = now
	n.sizeLost = false
	if size < n.size {
		first := int(size / pageBytes)
		at := int(size % pageBytes)
		for i := first; i < len(n.pages); i, at = i+1, 0 {
			if n.pages[i].live == nil {
				continue
			}
			if at > 0 {
				clear(n.ownLocked(i, at, pageBytes, now)[at:])
				continue
			}
			n.punchHoleLocked(i, now)
		}
	}
	n.size = size
}

// punchHoleLocked replaces page i with a hole. This is an unsynced change like any other write.
func (n *inode) punchHoleLocked(i int, now uint64) {
	n.growPagesLocked(i)
	n.markLocked(i, 0, pageBytes, now)
	n.pages[i].live = nil
	n.pages[i].owned = false
}

// growPagesLocked extends the page table to include page i.
func (n *inode) growPagesLocked(i int) {
	if i >= len(n.pages) {
		n.pages = append(n.pages, make([]page, i+1-len(n.pages))...)
	}
}

// ownLocked marks bytes [from, to) of page i as dirty and returns the live block for writing. It
// copies the block first if it is shared.
func (n *inode) ownLocked(i, from, to int, now uint64) *block {
	n.growPagesLocked(i)
	n.markLocked(i, from, to, now)
	g := &n.pages[i]
	if !g.owned {
		b := new(block)
		if g.live != nil {
			*b = *g.live
		}
		g.live = b
		g.owned = true
	}
	return g.live
}

// markLocked marks page i as dirty, and records the time for the sectors with the bytes [from, to).
func (n *inode) markLocked(i, from, to int, now uint64) {
	g := &n.pages[i]
	if g.dirty == 0 {
		n.dirty = append(n.dirty, dirtyPage{index: i})
		g.dirty = int32(len(n.dirty))
	}
	d := &n.dirty[g.dirty-1]
	d.lost = false
	for s := from / sectorBytes; s*sectorBytes < to; s++ {
		d.written[s] = now
	}
}

// syncLocked makes the contents and size durable, except for what a failed sync has dropped. It
// reports whether the file had unsynced changes. The caller holds n.mu.
func (n *inode) syncLocked() bool {
	if n.written == 0 {
		return false
	}

	lost := n.dirty[:0]
	for i := range n.dirty {
		g := &n.pages[n.dirty[i].index]
		if n.dirty[i].lost {
			lost = append(lost, n.dirty[i])
			g.dirty = int32(len(lost))
			continue
		}
		g.durable = g.live
		g.dirty = 0
		g.owned = false
	}

	n.dirty = lost
	if !n.sizeLost {
		n.durableSize = n.size
	}
	if len(lost) == 0 && !n.sizeLost {
		n.written = 0
	}
	return true
}
