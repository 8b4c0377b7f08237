package remote

import (
	"math/bits"
	"sync"
	"sync/atomic"
)

// Usage says when a table on this disk was in use last, for the mover. What is read often and
// what nobody reads lie side by side, at the latest where keys are hashed; so one read does not
// keep a table here. It was in use when a sixteenth of its chunks had been read since the last
// time, or as many bytes as have a cold table come back.
type Usage struct {
	LastUsed atomic.Int64    // age
	Bytes    atomic.Int64    // read from the disk since
	Count    atomic.Int64    // chunks of which anything was read since
	read     []atomic.Uint64 // a bit for each of these

	// A table may be in use again and again, and always by the same few parts: see unread.
	mu       sync.Mutex
	since    int64    // age
	times    int      // that it was in use since then
	everRead []uint64 // a bit for each chunk that was read for that
}

// UsedFraction is the part of a table that keeps it here when it is read.
const UsedFraction = 16

func NewUsage(size, age int64) *Usage {
	words := size/ChunkBytes/64 + 1
	u := &Usage{read: make([]atomic.Uint64, words), everRead: make([]uint64, words), since: age}
	u.LastUsed.Store(age)
	return u
}

// RecordRead takes note that a table of that size was read at off, n bytes of it from the disk.
func (u *Usage) RecordRead(off, n, size, age int64) {
	for chunk := off / ChunkBytes; chunk*ChunkBytes < off+max(n, 1); chunk++ {
		word, bit := &u.read[chunk/64], uint64(1)<<(chunk%64)
		if word.Load()&bit == 0 && word.Or(bit)&bit == 0 {
			u.Count.Add(1)
		}
	}
	if u.Bytes.Add(n) < size/2 && u.Count.Load()*UsedFraction*ChunkBytes <= size {
		return
	}
	u.LastUsed.Store(age)
	u.Bytes.Store(0)
	u.Count.Store(0) // what others note at this moment may be forgotten
	u.mu.Lock()
	defer u.mu.Unlock()
	chunks := 0
	for i := range u.read {
		u.everRead[i] |= u.read[i].Swap(0)
		chunks += bits.OnesCount64(u.everRead[i])
	}
	if u.times++; int64(chunks)*ChunkBytes > size/2 {
		u.since, u.times = age, 0
		clear(u.everRead)
	}
}

const (
	// MinUsesForSplit is how often a table was in use before it is believed that the rest of it is
	// not read. Reads at random would have met two thirds of it by then.
	MinUsesForSplit = UsedFraction
	// A stretch is worth a table and an object of its own with so many bytes, and that part of the
	// table that it is in.
	MinSpanBytes    = 4 * ChunkBytes
	minSpanFraction = 32
	// spanMargin is left between a stretch and a chunk that was read. A few hot keys that reach
	// into the next chunk may not have been read yet. They would keep the new table here, to be
	// joined with its neighbour and cut again.
	spanMargin = ChunkBytes / 2
)

// Span is the bytes of a table from one offset up to another.
type Span struct{ From, To int64 }

// Unread returns the long stretches that nobody has read since some age, earlier than before, of
// a table of that size that is in use all the same. It is none unless they are half of it.
func (u *Usage) Unread(size, before int64) (all []Span, since int64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.times < MinUsesForSplit || u.since >= before {
		return nil, 0
	}
	from, sum := int64(0), int64(0)
	end := func(to int64) {
		if to-from >= max(MinSpanBytes, size/minSpanFraction) {
			all, sum = append(all, Span{from, to}), sum+to-from
		}
	}
	for chunk := int64(0); chunk*ChunkBytes < size; chunk++ {
		if (u.everRead[chunk/64]|u.read[chunk/64].Load())&(1<<(chunk%64)) != 0 {
			end(chunk*ChunkBytes - spanMargin)
			from = (chunk+1)*ChunkBytes + spanMargin
		}
	}
	if end(size); sum < size/2 {
		return nil, 0
	}
	return all, u.since
}

// chunks returns those that were read since the table was in use.
func (u *Usage) chunks() (all []int64) {
	for i := range u.read {
		for word := u.read[i].Load(); word != 0; word &= word - 1 {
			all = append(all, int64(i*64+bits.TrailingZeros64(word)))
		}
	}
	return all
}
