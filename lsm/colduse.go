package lsm

import (
	"io"
	"math/bits"
	"sync"
	"sync/atomic"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/procs"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// tableUse says when a table on this disk was in use last, for the mover. What is read often and
// what nobody reads lie side by side, at the latest where keys are hashed; so one read does not
// keep a table here. It was in use when a sixteenth of its chunks had been read since the last
// time, or as many bytes as have a cold table come back.
type tableUse struct {
	at    atomic.Int64    // age
	bytes atomic.Int64    // read from the disk since
	count atomic.Int64    // chunks of which anything was read since
	read  []atomic.Uint64 // a bit for each of these

	// A table may be in use again and again, and always by the same few parts: see unread.
	mu    sync.Mutex
	since int64    // age
	times int      // that it was in use since then
	ever  []uint64 // a bit for each chunk that was read for that
}

// usedPart is the part of a table that keeps it here when it is read.
const usedPart = 16

func newTableUse(size, age int64) *tableUse {
	words := size/chunkBytes/64 + 1
	u := &tableUse{read: make([]atomic.Uint64, words), ever: make([]uint64, words), since: age}
	u.at.Store(age)
	return u
}

// note takes note that a table of that size was read at off, n bytes of it from the disk.
func (u *tableUse) note(off, n, size, age int64) {
	for chunk := off / chunkBytes; chunk*chunkBytes < off+max(n, 1); chunk++ {
		word, bit := &u.read[chunk/64], uint64(1)<<(chunk%64)
		if word.Load()&bit == 0 && word.Or(bit)&bit == 0 {
			u.count.Add(1)
		}
	}
	if u.bytes.Add(n) < size/2 && u.count.Load()*usedPart*chunkBytes <= size {
		return
	}
	u.at.Store(age)
	u.bytes.Store(0)
	u.count.Store(0) // what others note at this moment may be forgotten
	u.mu.Lock()
	defer u.mu.Unlock()
	chunks := 0
	for i := range u.read {
		u.ever[i] |= u.read[i].Swap(0)
		chunks += bits.OnesCount64(u.ever[i])
	}
	if u.times++; int64(chunks)*chunkBytes > size/2 {
		u.since, u.times = age, 0
		clear(u.ever)
	}
}

const (
	// cutTimes is how often a table was in use before it is believed that the rest of it is not
	// read. Reads at random would have met two thirds of it by then.
	cutTimes = usedPart
	// A stretch is worth a table and an object of its own with so many bytes, and that part of the
	// table that it is in.
	stretchBytes = 4 * chunkBytes
	stretchPart  = 32
	// stretchMargin is left between a stretch and a chunk that was read. A few hot keys that reach
	// into the next chunk may not have been read yet. They would keep the new table here, to be
	// joined with its neighbour and cut again.
	stretchMargin = chunkBytes / 2
)

// stretch is the bytes of a table from one offset up to another.
type stretch struct{ from, to int64 }

// unread returns the long stretches that nobody has read since some age, earlier than before, of
// a table of that size that is in use all the same. It is none unless they are half of it.
func (u *tableUse) unread(size, before int64) (all []stretch, since int64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.times < cutTimes || u.since >= before {
		return nil, 0
	}
	from, sum := int64(0), int64(0)
	end := func(to int64) {
		if to-from >= max(stretchBytes, size/stretchPart) {
			all, sum = append(all, stretch{from, to}), sum+to-from
		}
	}
	for chunk := int64(0); chunk*chunkBytes < size; chunk++ {
		if (u.ever[chunk/64]|u.read[chunk/64].Load())&(1<<(chunk%64)) != 0 {
			end(chunk*chunkBytes - stretchMargin)
			from = (chunk+1)*chunkBytes + stretchMargin
		}
	}
	if end(size); sum < size/2 {
		return nil, 0
	}
	return all, u.since
}

// chunks returns those that were read since the table was in use.
func (u *tableUse) chunks() (all []int64) {
	for i := range u.read {
		for word := u.read[i].Load(); word != 0; word &= word - 1 {
			all = append(all, int64(i*64+bits.TrailingZeros64(word)))
		}
	}
	return all
}

// readFile is the file of a table on this disk under its reader. It notes what no memory could
// answer.
type readFile struct {
	vfs.File
	t *table
}

// ReadAt implements io.ReaderAt.
func (f readFile) ReadAt(p []byte, off int64) (int, error) {
	f.t.use.note(off, int64(len(p)), int64(f.t.meta.Bytes), f.t.db.age())
	return f.File.ReadAt(p, off)
}

// openVerified checks all of a table on this disk, and returns a copy that is good for newIter
// only. The caller closes its reader, whose reads are no use of the table and yield to requests.
func (t *table) openVerified() (*table, error) {
	procs.Begin()
	defer procs.End()
	id := sstable.ID{Num: t.meta.Num, UID: t.meta.UID}
	r, err := sstable.NewReader(&yieldingFile{file: t.file}, int64(t.meta.Bytes), id, nil)
	if err != nil {
		return nil, datadir.WithFile(err, t.name)
	}
	if err := r.Verify(); err != nil {
		_ = r.Close() // it only frees memory
		return nil, datadir.WithFile(err, t.name)
	}
	return &table{meta: t.meta, name: t.name, db: t.db, reader: r}, nil
}

// yieldingFile offers the processor to others between reads, as a flush does. For one goroutine.
type yieldingFile struct {
	file    vfs.File
	credit  int
	yielder procs.Yielder
}

// ReadAt implements io.ReaderAt.
func (f *yieldingFile) ReadAt(p []byte, off int64) (int, error) {
	if f.credit -= len(p); f.credit < 0 {
		f.credit = flushYieldBytes
		f.yielder.Yield()
	}
	return f.file.ReadAt(p, off)
}

// warm keeps of a table that has just moved what somebody reads of it: that costs no request, and
// is there while the store is not.
func (c *chunkCache) warm(id sstable.ObjectID, file io.ReaderAt, size int64, use *tableUse) {
	for _, index := range use.chunks() {
		off := index * chunkBytes
		data := make([]byte, min(chunkBytes, size-off))
		if _, err := file.ReadAt(data, off); err != nil {
			return // the object has it
		}
		k := &chunk{id: chunkID{id, index}, done: make(chan struct{}), data: data, slot: -1}
		close(k.done)
		c.mu.Lock()
		isNew := c.chunks[k.id] == nil
		if isNew {
			c.chunks[k.id] = k
		}
		c.mu.Unlock()
		if isNew {
			c.keep(k)
		}
	}
}

// knowReads tells the tables when they were read last before the database was opened.
func (v *version) knowReads(reads []manifest.TableRead) {
	at := make(map[uint64]int64, len(reads))
	for _, r := range reads {
		at[r.Table] = r.At
	}
	for _, tables := range v.tables {
		for _, t := range tables {
			if last, ok := at[t.meta.Num]; ok {
				t.use.at.Store(last)
			}
		}
	}
}
