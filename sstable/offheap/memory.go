package offheap

import (
	"fmt"
	"math"
	"sync/atomic"
	"syscall"
	"unsafe"
)

// Memory is a zero-initialized allocation whose address is stable until Free.
type Memory struct {
	Words  []uint64
	Bytes  []byte // the same memory as Words
	mapped []byte
}

// mapped counts the bytes of all Memory that is mapped.
var mapped atomic.Int64

// Mapped returns the number of bytes that this package has mapped. It helps to detect leaks,
// because the garbage collector never reclaims this memory.
func Mapped() int64 { return mapped.Load() }

// Alloc allocates the given number of bytes, rounded up to whole words and aligned to 64 bytes.
// Allocations smaller than mappedMin come from the Go heap, where the race detector can see them.
//
// Pages are committed on first access. Alloc requests huge pages where available, because each
// small page costs a fault of 1 to 4 us on virtual machines, and most lookups would miss the TLB.
//
// A size that does not fit in the address space fails with an error that wraps ENOMEM.
func Alloc(bytes, mappedMin int64) (Memory, error) {
	if bytes > math.MaxInt-7 { // the conversion to int would map fewer bytes than the slices cover
		return Memory{}, fmt.Errorf("%d bytes exceed the address space: %w", bytes, syscall.ENOMEM)
	}

	n := (bytes + 7) / 8
	if n*8 < mappedMin {
		words := make([]uint64, max(n, 64)) // the runtime aligns 512 bytes and more to 64
		return view(words[:n:n]), nil
	}

	mem, err := mapPages(int(n * 8))
	if err != nil {
		return Memory{}, fmt.Errorf("map %d bytes of memory: %w", n*8, err)
	}

	adviseHuge(mem, true)
	m := view(unsafe.Slice((*uint64)(unsafe.Pointer(unsafe.SliceData(mem))), n))
	m.mapped = mem
	mapped.Add(int64(len(mem)))
	return m, nil
}

// view returns a Memory whose Words and Bytes both refer to words.
func view(words []uint64) Memory {
	bytes := unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(words))), len(words)*8)
	return Memory{Words: words, Bytes: bytes}
}

// StartSmall disables huge pages for the first 2 MiB. It is meant for memory that is filled from
// the start, whose first byte would otherwise commit a whole huge page. Call it before the first
// access.
func (m *Memory) StartSmall() {
	const hugePage = 2 << 20
	if m.mapped != nil {
		adviseHuge(m.mapped[:min(len(m.mapped), hugePage)], false)
	}
}

// Release returns the whole pages within the byte range [from, to) to the operating system, if the
// memory is mapped. Their contents are then unspecified.
func (m *Memory) Release(from, to int64) {
	const page = 64 << 10 // a multiple of every system's page size
	from, to = (from+page-1)/page*page, to/page*page
	if m.mapped != nil && from < to {
		releasePages(m.mapped[from:to])
	}
}

// Free releases the memory, which must no longer be in use.
func (m *Memory) Free() {
	if m.mapped != nil {
		mapped.Add(-int64(len(m.mapped)))
		unmapPages(m.mapped)
	}
	*m = Memory{}
}

// Pack moves pointer-free slices into one off-heap allocation, which the garbage collector neither
// scans nor counts. If the allocation fails, the slices are left unchanged.
type Pack struct {
	bytes int64
	moves []func(p []byte) []byte
}

// Add registers *s to be moved by Move.
func Add[T ~uint8 | ~uint32 | ~uint64](p *Pack, s *[]T) {
	size := int64(len(*s)) * int64(unsafe.Sizeof(*new(T)))
	if size == 0 {
		return
	}
	p.bytes += (size + 63) &^ 63 // start each slice on a new cache line
	p.moves = append(p.moves, func(to []byte) []byte {
		moved := unsafe.Slice((*T)(unsafe.Pointer(unsafe.SliceData(to))), len(*s))
		copy(moved, *s)
		*s = moved
		return to[(size+63)&^63:]
	})
}

// Move moves the registered slices if they total at least mappedMin bytes. The caller must Free the
// result when the slices are no longer used.
func (p *Pack) Move(mappedMin int64) Memory {
	if p.bytes < mappedMin {
		return Memory{}
	}
	m, err := Alloc(p.bytes, 0)
	if err != nil {
		return Memory{}
	}
	rest := m.Bytes
	for _, move := range p.moves {
		rest = move(rest)
	}
	return m
}
