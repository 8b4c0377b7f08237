package memindex

import (
	"sync"

	"kvd/sstable/offheap"
)

// Arena is the memory of one memtable, seen as 8-byte words for atomic links and as bytes for keys
// and values. It holds no Go pointers. It is not zeroed on reuse: whoever takes space from it
// writes all of it before publishing it.
//
// The slots of the memtable's point index come with it. They are zero between uses.
type Arena struct {
	Words  []uint64
	Bytes  []byte // the same memory
	Slots  []uint64
	Memory offheap.Memory
}

// NewArena makes an arena of so many bytes for so many entries at least.
func NewArena(bytes int64, entries uint64) (*Arena, error) {
	n := (bytes + 7) / 8
	slots := int64(slotsFor(bytes))
	for uint64(slots)/4*3 < entries {
		slots *= 2
	}
	m, err := offheap.Alloc((n+slots)*8, 1<<20)
	if err != nil {
		return nil, err
	}
	return &Arena{
		Words: m.Words[:n:n], Bytes: m.Bytes[: n*8 : n*8], Slots: m.Words[n:], Memory: m,
	}, nil
}

func (a *Arena) Free() {
	a.Memory.Free()
	*a = Arena{}
}

// ArenaPool keeps arenas for reuse. The first touch of fresh memory costs 1-4 us per page on
// virtual machines, 50-150 ns per memtable entry, so arenas are recycled for the life of the DB.
type ArenaPool struct {
	ArenaBytes int64 // size of a pooled arena
	mu         sync.Mutex
	Spare      []*Arena
	out        int // arenas of that size in use
}

// MaxArenas bounds those in use and in reserve: one that is filled, frozenMax that wait for their
// flush, and what the cleaner has yet to free. With three, every other memtable touched fresh
// memory while flushes were behind.
const MaxArenas = 5

// Get returns an arena of at least bytes for at least so many entries.
func (p *ArenaPool) Get(bytes int64, entries uint64) (*Arena, error) {
	if bytes > p.ArenaBytes || entries > uint64(slotsFor(p.ArenaBytes))/4*3 {
		return NewArena(max(bytes, p.ArenaBytes), entries)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := len(p.Spare); n > 0 {
		a := p.Spare[n-1]
		p.Spare = p.Spare[:n-1]
		p.out++
		return a, nil
	}
	a, err := NewArena(p.ArenaBytes, 0)
	if err == nil {
		p.out++
	}
	return a, err
}

// Put takes back an arena that nobody reads any more.
func (p *ArenaPool) Put(a *Arena) {
	pooled := int64(len(a.Bytes)) == (p.ArenaBytes+7)/8*8 && len(a.Slots) == slotsFor(p.ArenaBytes)
	if pooled {
		clear(a.Slots) // here rather than in get, where a commit waits for it
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if pooled {
		p.out--
	}
	if !pooled || p.out+len(p.Spare) >= MaxArenas {
		a.Free()
		return
	}
	p.Spare = append(p.Spare, a)
}

// ReleaseSpare gives the spare arenas back to the system.
func (p *ArenaPool) ReleaseSpare() {
	p.mu.Lock()
	spare := p.Spare
	p.Spare = nil
	p.mu.Unlock()
	for _, a := range spare { // a commit may want the lock
		a.Free()
	}
}

// EachSpare calls fn for each arena that awaits reuse. Tests use it to detect reads of recycled
// memory.
func (p *ArenaPool) EachSpare(fn func(*Arena)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, a := range p.Spare {
		fn(a)
	}
}
