package vfs

import (
	"cmp"
	"math/rand/v2"
	"slices"
)

// This file is the part of [Mem.Crash] that decides the size and the contents of one file. crash.go
// has the modes and the directories. Each page of a file has a live block, which reads see, and a
// durable one (inode.go). The crash starts from the durable block, and decides for each sector that
// differs whether the live contents have reached the disk. Some modes decide by comparing the time
// of a write with c.pivot, the time of one chosen operation.

// rebuildContent returns a new inode with the surviving size and contents of old.
func (c *crash) rebuildContent(old *inode) *inode {
	old.mu.RLock()
	defer old.mu.RUnlock()

	// Clean pages are shared with old. Dirty pages are visited in file order.
	n := &inode{id: old.id, pages: slices.Clone(old.pages), size: c.size(old)}
	torn := tear{}
	for _, d := range slices.SortedFunc(slices.Values(old.dirty), dirtyPage.compare) {
		g := &n.pages[d.index]
		g.live = c.page(&d, g, old, &torn)
	}
	if torn.seen > 0 {
		torn.apply(c.r, n.pages)
	}

	// After the restart, everything is durable.
	for i := range n.pages {
		g := &n.pages[i]
		g.durable = g.live
		g.dirty = 0
		g.owned = false
	}

	n.durableSize = n.size
	n.trim()
	return n
}

func (d dirtyPage) compare(e dirtyPage) int { return cmp.Compare(d.index, e.index) }

// size chooses the size that a file has after the crash.
func (c *crash) size(old *inode) int64 {
	durable := old.durableSize
	live := old.size
	switch c.mode {
	case Random, Torn, Garbage:
		return c.randomSize(durable, live)
	case KeepNone, LoseFiles, LoseSizes:
		return durable
	case LoseNewest:
		if old.written == c.pivot {
			return durable
		}
		return live
	default:
		if c.keeps(old.written) {
			return live
		}
		return durable
	}
}

// randomSize chooses the durable size, the live size, or one in between if the file has grown.
func (c *crash) randomSize(durable, live int64) int64 {
	if durable == live {
		return live
	}

	switch c.r.IntN(3) {
	case 0:
		return durable
	case 1:
		if live > durable {
			return durable + c.r.Int64N(live-durable)
		}
	}
	return live
}

// page decides the fate of each unsynced sector of a dirty page, and returns the resulting block.
func (c *crash) page(d *dirtyPage, g *page, old *inode, torn *tear) *block {
	var live, durable block
	if g.live != nil {
		live = *g.live
	}
	if g.durable != nil {
		durable = *g.durable
	}
	if c.mode == KeepAll {
		return &live
	}

	result := durable
	for at := 0; at < pageBytes; at += sectorBytes {
		before, after := durable[at:at+sectorBytes], live[at:at+sectorBytes]
		from, to := changed(before, after)
		// Skip unchanged sectors and those past the live size. Truncation does not overwrite data,
		// so if the old size survives, the truncated sectors reappear intact.
		if from == to || int64(d.index)*pageBytes+int64(at) >= old.size {
			continue
		}

		switch c.fate(d.written[at/sectorBytes], old) {
		case fateLost:
		// The sector keeps its durable contents.
		case fateGarbage:
			for b := from; b < to; b++ {
				result[at+b] = byte(c.r.Uint32())
			}
		default:
			copy(result[at:], after)
			if c.mode == Torn && to-from > 1 {
				torn.offer(c.r, d.index, at+from, at+to, before[from:])
			}
		}
	}
	return &result
}

// fate is the outcome of a crash for one unsynced sector.
type fate uint8

const (
	fateKept fate = iota
	fateLost
	fateGarbage
)

// fate decides the outcome for a sector of old that was last written at clock value written.
func (c *crash) fate(written uint64, old *inode) fate {
	kept := c.keeps(written)
	switch c.mode {
	case Random, Torn, Garbage:
		chance := c.r.IntN(3)
		if chance == 1 && c.mode == Garbage {
			return fateGarbage
		}
		kept = chance != 0
	case KeepNone, LoseFiles, LoseContent:
		kept = false
	case LoseNewest:
		kept = old.written != c.pivot
	}

	if kept {
		return fateKept
	}
	return fateLost
}

// changed returns the span of bytes in which the old and the new contents of a sector differ.
func changed(was, is []byte) (from, to int) {
	to = len(is)
	for from < to && was[from] == is[from] {
		from++
	}
	for to > from && was[to-1] == is[to-1] {
		to--
	}
	return from, to
}

// tear selects the sector to tear uniformly from a file's surviving sectors, by reservoir sampling.
type tear struct {
	seen     int // number of sectors offered
	page     int
	from, to int    // the bytes of the page that changed
	was      []byte // their previous contents
}

// offer makes a changed sector the selected one, with a probability of one in the number offered.
func (t *tear) offer(r *rand.Rand, page, from, to int, was []byte) {
	t.seen++
	if r.IntN(t.seen) == 0 {
		t.page = page
		t.from = from
		t.to = to
		t.was = slices.Clone(was[:to-from])
	}
}

// apply reverts a random suffix of the changed bytes. At least one byte is kept and one reverted.
func (t *tear) apply(r *rand.Rand, pages []page) {
	keep := 1 + r.IntN(t.to-t.from-1)
	copy(pages[t.page].live[t.from+keep:], t.was[keep:])
}

// trim discards the contents beyond n.size.
func (n *inode) trim() {
	first := int(n.size / pageBytes)
	at := int(n.size % pageBytes)
	if first >= len(n.pages) {
		return
	}

	if g := &n.pages[first]; at > 0 {
		if g.live != nil {
			b := *g.live
			clear(b[at:])
			g.live = &b
			g.durable = &b
		}
		first++
	}
	clear(n.pages[first:])
	n.pages = n.pages[:first]
}
