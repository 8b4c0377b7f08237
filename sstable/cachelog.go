package sstable

import (
	"math"
	"slices"
	"unsafe"

	"kvd/sstable/offheap"
)

const (
	// frameUnit is the granularity of frame sizes: two cache lines. The first unit of a frame holds
	// the block struct, and the search table and payload follow.
	frameUnit     = 128
	maxBatchBytes = 1 << 20
	// A slot, through which a table finds a cached block, holds a 32-bit offset in frameUnits. On a
	// 32-bit platform, the limit is 1 GiB.
	maxCacheBytes = min(1<<38, math.MaxInt/2+1)
)

// cacheLog manages the memory of a Cache as a circular log of frames. A frame is the memory of one
// block. Positions increase monotonically, and each pass over the memory is a lap. From oldest to
// newest, the frames are:
//
//	free .. tail  evicted: unreachable from slots, but possibly still being read
//	tail .. head  cached blocks, mixed with removed blocks and padding
//
// New frames are added at the head, and [Cache] evicts the frame at the tail. The remaining memory
// is free. A lap ends early if enough memory at the start is free again, so that space left by
// closed tables is reused before new pages are touched.
//
// Readers take no lock, and instead enter a read section; see package rcu. Evicted frames are
// therefore retired in batches. Each batch waits for one RCU grace period, after which no read
// section can still see its frames, and is then reclaimed.
//
// An iterator pins the frame in which it is positioned, and a Merge that of a value that it
// keeps. A frame that is still pinned after its grace period stays in place. The head skips it, and
// the tail reaches it again on the next lap.
type cacheLog struct {
	memory           offheap.Memory
	size             uint64         // of memory
	extent           uint64         // offset at which the current lap ends
	lap, prevLap     uint64         // start positions of the current and previous laps
	free, tail, head uint64         // positions; see above
	retired          []retiredBatch // oldest first
	pinned           []pinnedFrame  // ahead of head, nearest first
	pinnedBytes      int64
	poison           bool // for tests: overwrite freed frames
}

// retiredBatch is the evicted frames up to end, which can be freed once the RCU mark has passed.
type retiredBatch struct{ end, mark uint64 }

// pinnedFrame is the location of a frame that reclaim could not free.
type pinnedFrame struct{ offset, size uint64 }

func (l *cacheLog) init(memory offheap.Memory) {
	*l = cacheLog{memory: memory, size: uint64(len(memory.Bytes))}
	l.extent = min(l.size, extentStep)
}

// extentStep is the step by which the used part of the memory grows.
const extentStep = 16 << 20

// offset converts a log position to an offset in the memory.
func (l *cacheLog) offset(at uint64) uint64 {
	if at >= l.lap {
		return at - l.lap
	}
	return at - l.prevLap
}

// frame returns the frame at an offset of the memory.
func (l *cacheLog) frame(offset uint64) *block {
	return (*block)(unsafe.Pointer(&l.memory.Bytes[offset]))
}

// frameBytes returns the size of a frame whose payload and search table total the given bytes.
// One frameUnit is added for the block struct, and the sum is rounded up to whole units.
func frameBytes(bytes int) int64 {
	return (int64(bytes) + 2*frameUnit - 1) / frameUnit * frameUnit
}

// batchBytes returns the total size of the evicted frames that share one RCU grace period.
func (l *cacheLog) batchBytes() int64 { return int64(min(l.size/16, maxBatchBytes)) }

// freeBytes returns the space available for new frames. pendingBytes returns the space that has
// been evicted but not yet reclaimed.
func (l *cacheLog) freeBytes() int64 {
	if l.free < l.lap { // the head has wrapped around and is below free in memory
		return int64(l.free-l.prevLap) - int64(l.head-l.lap) - l.pinnedBytes
	}
	return int64(l.size-(l.head-l.lap)+(l.free-l.lap)) - l.pinnedBytes
}

func (l *cacheLog) pendingBytes() int64 { return int64(l.tail - l.free) }

// allocate reserves a frame at the head and returns its offset.
func (l *cacheLog) allocate(bytes int64) (offset uint64, ok bool) {
	for n := uint64(bytes); l.size > 0; {
		// The contiguous free space at the head ends with the lap, at the frames that remain from
		// the previous lap, or at a pinned frame.
		offset = l.head - l.lap
		limit := l.extent
		hasWrapped := l.free < l.lap
		if hasWrapped {
			limit = l.free - l.prevLap
		}
		pinnedSize := uint64(0)
		if len(l.pinned) > 0 && l.pinned[0].offset >= offset && l.pinned[0].offset < limit {
			limit = l.pinned[0].offset
			pinnedSize = l.pinned[0].size
		}

		switch {
		case limit-offset >= n:
			l.head += n
			return offset, true
		case pinnedSize > 0: // skip the pinned frame
			l.pad(limit - offset)
			l.head += pinnedSize
			l.pinnedBytes -= int64(pinnedSize)
			l.pinned = slices.Delete(l.pinned, 0, 1)
		case hasWrapped: // the head has caught up with frames that are not yet free
			return 0, false
		case l.extent < l.size && l.free-l.lap < l.extent/4:
			// Too little is free at the start of the memory, so the lap is extended.
			l.extent = min(l.extent+extentStep, l.size)
		default: // start a new lap
			l.pad(limit - offset)
			l.prevLap = l.lap
			l.lap = l.head
		}
	}

	return 0, false
}

// pad advances the head over a gap that is too small for the next frame, and marks it as unowned.
func (l *cacheLog) pad(bytes uint64) {
	if bytes > 0 {
		l.put(l.head-l.lap, &block{size: uint32(bytes)})
		l.head += bytes
	}
}

// fill makes the frame at offset a copy of b.
func (l *cacheLog) fill(offset uint64, bytes int64, b *block) *block {
	payload := l.memory.Bytes[offset+frameUnit : offset+uint64(bytes)]
	t := copy(payload, b.searchTable)
	d := copy(payload[t:], b.data)
	l.put(offset, &block{
		data: payload[t : t+d : t+d], searchTable: payload[:t:t],
		base: b.base, prefix: b.prefix, lead: b.lead, size: uint32(bytes),
	})
	return l.frame(offset)
}

// put writes a frame header as raw bytes. With an assignment, the write barrier would present the
// arbitrary previous contents to the garbage collector as pointers.
func (l *cacheLog) put(offset uint64, b *block) {
	copy(l.memory.Bytes[offset:], (*[frameUnit]byte)(unsafe.Pointer(b))[:])
}

// oldest returns the frame at the tail, nil when there is none.
func (l *cacheLog) oldest() *block {
	if l.tail == l.head {
		return nil
	}
	return l.frame(l.offset(l.tail))
}

// advanceTail moves the tail past f, which must be the oldest frame.
func (l *cacheLog) advanceTail(f *block) { l.tail += uint64(f.size) }

// unretiredBytes returns the bytes that the tail has passed since the last retire.
func (l *cacheLog) unretiredBytes() int64 {
	if n := len(l.retired); n > 0 {
		return int64(l.tail - l.retired[n-1].end)
	}
	return l.pendingBytes()
}

// retire schedules the frames evicted since the last call to be freed once mark has passed.
func (l *cacheLog) retire(mark uint64) {
	if l.unretiredBytes() > 0 {
		l.retired = append(l.retired, retiredBatch{l.tail, mark})
	}
}

// reclaim frees the retired batches whose marks have passed, except for pinned frames.
func (l *cacheLog) reclaim(passed func(mark uint64) bool) {
	n := 0
	for ; n < len(l.retired) && passed(l.retired[n].mark); n++ {
		for l.free < l.retired[n].end {
			offset := l.offset(l.free)
			f := l.frame(offset)
			size := uint64(f.size)
			switch {
			case f.pins.Load() != 0:
				l.pinned = append(l.pinned, pinnedFrame{offset, size})
				l.pinnedBytes += int64(size)
			case l.poison && size > frameUnit:
				p := l.memory.Bytes[offset:][frameUnit:size]
				for i := range p {
					p[i] = 0xdb
				}
			}
			l.free += size
		}
	}
	l.retired = slices.Delete(l.retired, 0, n)
}
