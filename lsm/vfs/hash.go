package vfs

import (
	"encoding/binary"
	"hash/maphash"
)

// Hash returns a 64-bit hash of the file system's names, hard links, file sizes and contents. It
// ignores which changes are durable. Hashes are comparable only within one process.
func (m *Mem) Hash(seed maphash.Seed) uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	h := diskHash{files: map[*inode]uint64{}}
	h.sum.SetSeed(seed)
	h.dir(m.root)
	return h.sum.Sum64()
}

// diskHash is the state of Mem.Hash, which walks the tree in the order of the names.
type diskHash struct {
	sum   maphash.Hash
	files map[*inode]uint64 // visited files, numbered from 1, to hash hard links
}

func (h *diskHash) number(n uint64) {
	var b [8]byte
	binary.LittleEndian.PutUint64(b[:], n)
	_, _ = h.sum.Write(b[:]) // never fails
}

func (h *diskHash) dir(f *dirNode) {
	h.number(uint64(len(f.live)))
	for _, name := range sortedNames(f.live) {
		h.number(uint64(len(name)))
		_, _ = h.sum.WriteString(name)
		if e := f.live[name]; e.dir != nil {
			h.number(^uint64(0)) // marks a directory; no file has this number
			h.dir(e.dir)
		} else {
			h.file(e.file)
		}
	}
}

func (h *diskHash) file(n *inode) {
	if number, visited := h.files[n]; visited {
		h.number(number)
		return
	}

	h.files[n] = uint64(len(h.files) + 1)
	n.mu.RLock()
	defer n.mu.RUnlock()

	h.number(0) // marks the first visit of a file
	h.number(uint64(n.size))
	for i := range int((n.size + pageBytes - 1) / pageBytes) {
		b := &zeroBlock
		if i < len(n.pages) && n.pages[i].live != nil {
			b = n.pages[i].live
		}
		_, _ = h.sum.Write(b[:])
	}
}

// zeroBlock is never written to.
var zeroBlock block
