package lsm

import (
	"bytes"
	"runtime"
	"sync"
	"sync/atomic"

	"kvd/lsm/internal/memindex"
	"kvd/lsm/kv"
	"kvd/lsm/procs"
	"kvd/sstable"
	"kvd/wal"
)

// memtableBytesMin keeps the head node and a few entries in the smallest memtable.
const memtableBytesMin = 1 << 10

// memtableBytesMax keeps the index of a word within 32 bits.
const memtableBytesMax = 16 << 30

// memtable holds the newest writes, together with the log segment that can bring them back. It is
// filled by the committing goroutines, then frozen, flushed and reused.
//
// Space is reserved under the commit lock, in the order of sequence numbers; entries are inserted
// outside it, in any order. When everything up to LastSeq is visible, every reserved entry is in.
//
// Reads of one key go through index, which has every entry. The order of keys is made only when
// somebody asks for it: order sorts what there is into run. Only when that happens again and again
// with few entries in between are new ones linked into list as well. Most memtables are asked once,
// by their flush: to sort takes 45 ns an entry (BenchmarkMemtableOrder), to keep a skip list from
// the start 900 (BenchmarkMemtablePut): without it random writes went from 0.67 to 1.7 million a
// second. The price is that an iterator after many writes waits for the sort, 20 ms for a memtable
// of 64 MiB.
type memtable struct {
	arena *memindex.Arena
	index memindex.PointIndex
	run   atomic.Pointer[memindex.Run] // nil until the order was asked for
	list  memindex.Skiplist            // what a final run does not have
	base  sstable.Seq                  // every entry is newer; fixed

	// Guarded by the commit lock until the memtable is full, fixed from then on.
	used    int64 // bytes of the arena given away
	lastSeq sstable.Seq
	entries uint64
	links   bool // new entries go into list

	full        atomic.Bool  // takes no more
	ordering    sync.Mutex   // one sorts
	sorted      int          // work so far, in entries, over all runs; guarded by it
	sortWaiters atomic.Int32 // who waits for that to read: the sort of a flush does not yield then

	segment uint64    // log segment of its records
	start   wal.Pos   // position of its first record
	next    *memtable // the one filled after it; set when it is frozen, until drop

	// Guarded by DB.mu.
	ended bool    // it was frozen
	end   wal.Pos // of the records of its log segment, once it has ended

	shadow       shadowEstimator // of the entries before looked, both under calm.looking
	shadowOffset uint32

	refs atomic.Int32 // read states that can reach it
	mark scrubMark    // of its log segment
}

// init makes m an empty memtable in a. Keys in its list are abbreviated after prefix.
func (m *memtable) init(a *memindex.Arena, prefix []byte) {
	m.arena = a
	m.index.Init(a)
	m.list.Init(a, prefix)
	m.used, m.shadowOffset = memindex.FirstOffset*8, memindex.FirstOffset
}

// reserve takes the space for a batch, or reports that the memtable is full; links says whether it
// has to be in the list. The caller holds the commit lock.
func (m *memtable) reserve(w *preparedBatch) (at uint32, links, ok bool) {
	if !m.fits(w) {
		return 0, false, false
	}
	at = uint32(m.used / 8)
	m.used += m.bytesOf(w)
	m.entries += uint64(w.Count)
	return at, m.links, true
}

func (m *memtable) fits(w *preparedBatch) bool {
	return m.used+m.bytesOf(w) <= int64(len(m.arena.Bytes)) &&
		m.entries+uint64(w.Count) <= m.index.MaxEntries() && !m.full.Load()
}

func (m *memtable) bytesOf(w *preparedBatch) int64 {
	if m.links {
		return w.nodeBytes + w.towerBytes
	}
	return w.nodeBytes
}

// apply inserts the batch's entries from word at on, as writes base, base+1, and so on.
func (m *memtable) apply(w *preparedBatch, at uint32, links bool, base sstable.Seq) {
	ops := kv.WritesOf(w.Record)
	height := 0
	for i := uint32(0); ops.Next(); i++ {
		if links {
			height = memindex.HeightOf(w.seed, i)
		}
		kind := ops.Kind
		if kind == kv.KindDeleteRange { // all but the first key is up to the read state
			kind = sstable.KindDelete
		}
		key := sstable.MakeKey(ops.Key, base+sstable.Seq(i), kind)
		end := m.arena.WriteNode(at, height, key, ops.Value)
		if links {
			m.list.Insert(at, height)
		}
		m.index.Insert(at, memindex.Hash(ops.Key))
		at = end
	}
}

// get finds the newest version of user, whose hash0 is given, that is not newer than at. The
// value lives in the arena.
func (m *memtable) get(user []byte, hash uint64, at sstable.Seq) (
	value []byte, trailer uint64, ok bool,
) {
	if at <= m.base { // nothing to find: an empty one cost reads two cache misses
		return nil, 0, false
	}
	node := m.index.Find(user, hash, uint64(at)<<8|0xff)
	if node == 0 {
		return nil, 0, false
	}
	return m.arena.Value(node), m.arena.Words[node+1], true
}

// sortMemtable returns a run that has, with what is in the list by then, every entry up to seq,
// which is visible. Commits do not wait for it. y is that of a flush, nil for who waits for it to
// read.
func (db *DB) sortMemtable(m *memtable, seq sstable.Seq, y *procs.Yielder) *memindex.Run {
	if r := m.run.Load(); r.Covers(seq) {
		return r
	}
	if y == nil {
		m.sortWaiters.Add(1)
		defer m.sortWaiters.Add(-1)
	}
	m.ordering.Lock()
	defer m.ordering.Unlock()
	r := m.run.Load()
	if r.Covers(seq) {
		return r
	}
	locked := false
	for !locked && !m.full.Load() {
		// Not Lock: a commit that waits for a flush holds the lock for long. Its memtable is full.
		if locked = db.commit.TryLock(); !locked {
			runtime.Gosched()
		}
	}
	end, last, entries := m.used/8, m.lastSeq, int(m.entries)
	final := !locked // a full one takes nothing more
	if locked {
		final = r != nil && entries-r.Entries() < entries/resortShare &&
			m.sorted > len(m.arena.Bytes)/resortBytes
		m.links = final
		db.commit.Unlock()
	}
	db.published.wait(last) // all of it is in
	if r == nil {
		r = &memindex.Run{Arena: m.arena, Start: memindex.FirstOffset, End: memindex.FirstOffset}
	}
	work, step := 0, &memindex.SortStep{Yielder: y, Waiters: &m.sortWaiters}
	if final {
		r, work = r.Extend(uint32(end), entries, !locked, step)
	} else {
		r, work = r.ExtendRecent(uint32(end), entries, step)
	}
	r.Last, r.Final = last, final
	m.sorted += work + lookWork
	if len(r.Items) > 0 {
		prefix := bytes.Clone(r.Prefix)
		db.keyPrefix.Store(&prefix)
	}
	m.run.Store(r)
	return r
}

// These bound what sorting over and over costs: a memtable that has grown by less than this share
// since the last time keeps its order from now on. But first it may sort an entry for each of so
// many bytes that it has room for: who asks a thousand times and then no more must not make all
// later writes slower. A look counts as lookWork entries more, for the locks that it takes.
const (
	resortShare = 4
	resortBytes = 32
	lookWork    = 256
)

// walk returns an iterator over all versions that a run of m stands for.
func (m *memtable) walk(r *memindex.Run) sstable.Iterator {
	it := &memindex.RunIter{Run: r, Seq: sstable.SeqMax}
	switch {
	case r.Recent != nil:
		return sstable.NewMerge(it, &memindex.RunIter{Run: r.Recent, Seq: sstable.SeqMax})
	case r.Final && m.list.First() != 0:
		return sstable.NewMerge(it, &memindex.ListIter{List: &m.list, Seq: sstable.SeqMax})
	}
	return it
}

// drop lets go of everything. Whoever still knows of a memtable that nobody reads must not keep the
// memory, nor all memtables that came after it.
func (m *memtable) drop() {
	if r := m.run.Swap(nil); r != nil {
		r.Free()
	}
	m.arena, m.index, m.list.Arena, m.next = nil, memindex.PointIndex{}, nil, nil
}
