package remote

import (
	"math/bits"
	"sync"
	"sync/atomic"
)

// Usage tracks when a local SSTable was last in use, which decides when it moves to the object
// store. Reads are tracked in chunks of ChunkBytes. Hot and cold keys are often neighbors,
// especially if keys are hashed, so a single read does not count as a use. A use is recorded when
// more than 1/UsedFraction of the chunks have been read since the previous use, or when the bytes
// read from disk reach half of the SSTable's size. The latter is also the threshold for moving a
// remote SSTable back to the local disk.
//
// Times are ages of the database: the total number of seconds for which it has been open.
type Usage struct {
	LastUsed atomic.Int64
	Bytes    atomic.Int64    // bytes read from disk since LastUsed
	Count    atomic.Int64    // distinct chunks read since LastUsed
	read     []atomic.Uint64 // bitmap of those chunks

	// An SSTable may be used repeatedly through the same few chunks. These fields observe it over
	// several uses, to find the parts that are never read; see Unread.
	mu       sync.Mutex
	since    int64    // start of the observation
	uses     int      // uses since then
	everRead []uint64 // bitmap of the chunks read since then
}

// UsedFraction is the reciprocal of the share of an SSTable that must be read to keep it local.
const UsedFraction = 16

// NewUsage returns the usage of an SSTable with size bytes that was last used at age.
func NewUsage(size, age int64) *Usage {
	words := size/ChunkBytes/64 + 1
	u := &Usage{read: make([]atomic.Uint64, words), everRead: make([]uint64, words), since: age}
	u.LastUsed.Store(age)
	return u
}

// RecordRead records a read at offset off of an SSTable with size bytes. n is the number of bytes
// read from disk, which is 0 for a block cache hit.
func (u *Usage) RecordRead(off, n, size, age int64) {
	for chunk := off / ChunkBytes; chunk*ChunkBytes < off+max(n, 1); chunk++ {
		word := &u.read[chunk/64]
		bit := uint64(1) << (chunk % 64)
		// The load avoids an atomic write to a shared cache line if the bit is set already.
		if word.Load()&bit == 0 && word.Or(bit)&bit == 0 {
			u.Count.Add(1)
		}
	}

	if u.Bytes.Add(n) < size/2 && u.Count.Load()*UsedFraction*ChunkBytes <= size {
		return
	}

	// The reads amount to a use.
	u.LastUsed.Store(age)
	u.Bytes.Store(0)
	u.Count.Store(0) // concurrent reads may go uncounted

	u.mu.Lock()
	defer u.mu.Unlock()

	chunks := 0
	for i := range u.read {
		u.everRead[i] |= u.read[i].Swap(0)
		chunks += bits.OnesCount64(u.everRead[i])
	}

	u.uses++
	if int64(chunks)*ChunkBytes > size/2 { // too little is unread, so begin a new observation
		u.since = age
		u.uses = 0
		clear(u.everRead)
	}
}

const (
	// MinUsesForSplit is the number of uses after which the unread chunks are considered cold.
	// Uniformly random reads would have touched two thirds of the SSTable by then.
	MinUsesForSplit = UsedFraction
	// A span is worth its own SSTable and object if it has at least MinSpanBytes and at least
	// 1/minSpanFraction of the SSTable.
	MinSpanBytes    = 4 * ChunkBytes
	minSpanFraction = 32
	// spanMargin separates a span from the chunks that were read. Hot keys that extend into the
	// next chunk may not have been read yet. If they ended up in the SSTable that is split off for
	// the span, their reads would keep it local, and it would be merged with its neighbor and split
	// again.
	spanMargin = ChunkBytes / 2
)

// Span is the byte range [From, To) of an SSTable.
type Span struct{ From, To int64 }

// Unread returns the long spans of a frequently used SSTable that have not been read since the
// returned time. The engine splits the SSTable at these spans, so that they can move to the object
// store on their own. Unread returns nil unless since < before, and the spans add up to at least
// half of the SSTable's size.
func (u *Usage) Unread(size, before int64) (all []Span, since int64) {
	u.mu.Lock()
	defer u.mu.Unlock()

	if u.uses < MinUsesForSplit || u.since >= before {
		return nil, 0
	}

	from := int64(0) // start of the current unread span
	sum := int64(0)
	endSpan := func(to int64) {
		if to-from >= max(MinSpanBytes, size/minSpanFraction) {
			all = append(all, Span{from, to})
			sum = sum + to - from
		}
	}

	for chunk := int64(0); chunk*ChunkBytes < size; chunk++ {
		wasRead := (u.everRead[chunk/64]|u.read[chunk/64].Load())&(1<<(chunk%64)) != 0
		if wasRead {
			endSpan(chunk*ChunkBytes - spanMargin)
			from = (chunk+1)*ChunkBytes + spanMargin
		}
	}
	endSpan(size)

	if sum < size/2 {
		return nil, 0
	}
	return all, u.since
}

// chunks returns the indexes of the chunks read since LastUsed.
func (u *Usage) chunks() (all []int64) {
	for i := range u.read {
		for word := u.read[i].Load(); word != 0; word &= word - 1 {
			all = append(all, int64(i*64+bits.TrailingZeros64(word)))
		}
	}
	return all
}
