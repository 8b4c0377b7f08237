package memindex

import (
	"sync"

	"kvd/sstable/offheap"
)

// Arena is the memory of one memtable, accessed as 8-byte words for atomic links and as bytes for
// keys and values. It contains no Go pointers. It is not zeroed on reuse, so a writer must
// initialize all of its reservation before publishing it.
//
// The slots of the PointIndex are part of the same allocation. They are zero between uses.
type Arena struct {
	Words  []uint64
	Bytes  []byte // the same memory
	Slots  []uint64
	Memory offheap.Memory

	// areSlotsUsed is set once an index uses Slots. Clearing unused slots would only make their
	// pages resident.
	areSlotsUsed bool
}

// NewArena allocates an arena with the given size and with slots for at least the given entries.
func NewArena(bytes int64, entries uint64) (*Arena, error) {
	words := (bytes + 7) / 8
	slots := int64(slotsFor(bytes))
	for uint64(slots)/4*3 < entries { // see PointIndex.MaxEntries
		slots *= 2
	}

	// The second argument is the size from which the memory is mapped outside the Go heap.
	m, err := offheap.Alloc((words+slots)*8, 1<<20)
	if err != nil {
		return nil, err
	}
	m.StartSmall() // so that the first write does not commit a whole huge page
	return &Arena{
		Words:  m.Words[:words:words],
		Bytes:  m.Bytes[: words*8 : words*8],
		Slots:  m.Words[words:],
		Memory: m,
	}, nil
}

// Free returns the memory of a to the operating system.
func (a *Arena) Free() {
	a.Memory.Free()
	*a = Arena{}
}

// ArenaPool recycles arenas. On virtual machines, the first touch of fresh memory costs 1 to 4 us
// per page, or 50 to 150 ns per memtable entry.
type ArenaPool struct {
	ArenaBytes int64 // size of a pooled arena
	mu         sync.Mutex
	Spare      []*Arena // ready for reuse
	inUse      int      // arenas of the pooled size that Get has handed out
}

// MaxArenas bounds the arenas in use plus the spare ones. It covers the active memtable, two frozen
// ones that await their flush, and two flushed ones that the engine's cleaner goroutine has not
// freed yet. With a bound of three, every second memtable would touch fresh memory while flushes
// are behind.
const MaxArenas = 5

// Get returns an arena with at least the given size and with slots for at least the given entries.
func (p *ArenaPool) Get(bytes int64, entries uint64) (*Arena, error) {
	// A request that a pooled arena cannot satisfy gets an arena of its own.
	if bytes > p.ArenaBytes || entries > uint64(slotsFor(p.ArenaBytes))/4*3 {
		if bytes >= 2*p.ArenaBytes {
			p.ReleaseSpare() // the large arena takes their place
		}
		return NewArena(max(bytes, p.ArenaBytes), entries)
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	if n := len(p.Spare); n > 0 {
		a := p.Spare[n-1]
		p.Spare = p.Spare[:n-1]
		p.inUse++
		return a, nil
	}

	a, err := NewArena(p.ArenaBytes, 0)
	if err == nil {
		p.inUse++
	}
	return a, err
}

// Put returns an arena that has no more readers to the pool.
func (p *ArenaPool) Put(a *Arena) {
	hasPooledSize := int64(len(a.Bytes)) == (p.ArenaBytes+7)/8*8 &&
		len(a.Slots) == slotsFor(p.ArenaBytes)
	if hasPooledSize && a.areSlotsUsed {
		clear(a.Slots) // not in Get, where a commit would wait for it
		a.areSlotsUsed = false
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	if hasPooledSize {
		p.inUse--
	}
	if !hasPooledSize || p.inUse+len(p.Spare) >= MaxArenas {
		a.Free()
		return
	}
	p.Spare = append(p.Spare, a)
}

// ReleaseSpare returns the spare arenas to the operating system.
func (p *ArenaPool) ReleaseSpare() {
	p.mu.Lock()
	spare := p.Spare
	p.Spare = nil
	p.mu.Unlock()

	for _, a := range spare { // outside the lock, which a commit may need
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
