package lsm

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/remote"
	"kvd/lsm/procs"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// A cold table is one whose data blocks are in an object store. What follows them in its file, the
// filter, the index, the properties and the footer, is on the disk as NNNNNN.tail: its last bytes,
// as they were. So opening it, and a look for a key that it does not have, needs no request.
//
// A table becomes cold once, and keeps its number and its identity. What comes back is written anew
// as another table.

// coldTable is what a cold table has in place of a reader that is always open: filter and index
// take a hundredth of the data, in memory for a table that hardly anybody reads.
type coldTable struct {
	object string // its name in the store
	bytes  int64  // of the tail, by the word of the file system when the table was opened

	// Guarded by readers.mu.
	reader  *sstable.Reader // nil: closed
	tail    vfs.File        // nil: in the object, too
	users   int
	opening *opening // nil if nobody opens it

	stubBytes atomic.Int64 // of the file of its stubs; 0: it has none

	lookups atomic.Int32  // under way
	fetched atomic.Uint64 // bytes read of the object by these since the loop has looked
}

// inStore reports whether the data of the table is in Tier.Store.
func (t *table) inStore() bool { return t.cold != nil && !t.inBackup() }

// opening is for all who wait for the same reader.
type opening struct {
	done chan struct{}
	err  error // once done is closed
}

// readers are the cold tables that are open, those used last at the end.
type coldReaders struct {
	mu     sync.Mutex
	open   []*table
	bytes  int64
	budget int64
}

// open returns the reader of the table, for who calls done when it is used no more. Only that of a
// cold table can fail to open.
func (t *table) open() (*sstable.Reader, error) {
	if t.cold == nil {
		return t.reader, nil
	}
	p, c := &t.db.tiering.readers, t.cold
	p.mu.Lock()
	defer p.mu.Unlock()
	for c.opening != nil {
		opening := c.opening
		p.mu.Unlock()
		<-opening.done
		p.mu.Lock()
		if opening.err != nil {
			return nil, opening.err
		}
	}
	if c.reader == nil {
		opening := &opening{done: make(chan struct{})}
		c.opening = opening
		p.mu.Unlock()
		reader, tail, err := t.openTail()
		p.mu.Lock()
		c.opening, opening.err = nil, err
		close(opening.done)
		if err != nil {
			return nil, err
		}
		c.reader, c.tail = reader, tail
		p.bytes += c.bytes
	} else {
		p.open = slices.DeleteFunc(p.open, func(o *table) bool { return o == t })
	}
	p.open = append(p.open, t)
	c.users++
	p.trimLocked()
	return c.reader, nil
}

// done ends a use of the reader that open returned.
func (t *table) done() {
	if t.cold == nil {
		return
	}
	p := &t.db.tiering.readers
	p.mu.Lock()
	defer p.mu.Unlock()
	t.cold.users--
	p.trimLocked()
}

// trimLocked closes readers that nobody uses, those first that were used longest ago, until the
// rest is within the budget.
func (p *coldReaders) trimLocked() {
	for i := 0; i < len(p.open) && p.bytes > p.budget; {
		if p.open[i].cold.users > 0 {
			i++
			continue
		}
		_ = p.open[i].cold.closeLocked(p) // nothing was written
		p.open = slices.Delete(p.open, i, i+1)
	}
}

func (c *coldTable) closeLocked(p *coldReaders) error {
	err := c.reader.Close()
	if c.tail != nil {
		err = errors.Join(err, c.tail.Close())
	}
	p.bytes -= c.bytes
	c.reader, c.tail = nil, nil
	return err
}

// isScanned reports whether who reads the table goes from key to key, for nobody looks for one.
func (c *coldTable) isScanned() bool { return c.lookups.Load() == 0 }

// closeCold is close for a cold table.
func (t *table) closeCold() error {
	p := &t.db.tiering.readers
	p.mu.Lock()
	defer p.mu.Unlock()
	if t.cold.reader == nil {
		return nil
	}
	p.open = slices.DeleteFunc(p.open, func(o *table) bool { return o == t })
	return t.cold.closeLocked(p)
}

// findCold makes t a cold table. It reads nothing: what is wrong with the tail is found by the
// first who needs it, or by the scrub.
func (tm *tierManager) findCold(t *table) error {
	if tm.db.opts.Tier.Store == nil {
		return ErrNoTier
	}
	size, err := tm.db.opts.FS.Size(t.name)
	t.cold = &coldTable{object: manifest.ObjectName(t.meta.Num, t.meta.Object), bytes: size}
	if tm.db.opts.Tier.Stub != nil && !t.inBackup() {
		tm.findStubs(t)
	}
	return datadir.MissingFile(t.name, err)
}

// openTail opens the reader of a cold table.
func (t *table) openTail() (*sstable.Reader, vfs.File, error) {
	if t.inBackup() {
		r, err := t.openInBackup()
		return r, nil, err
	}
	file, err := t.db.opts.FS.Open(t.name)
	if err != nil {
		return nil, nil, datadir.MissingFile(t.name, err)
	}
	r, err := t.readerOf(file, t.db.cache)
	if err != nil {
		_ = file.Close() // the first error is the one to tell
		return nil, nil, err
	}
	return r, file, nil
}

// readerOf opens a reader of a cold table with that tail.
func (t *table) readerOf(tail io.ReaderAt, c *sstable.Cache) (*sstable.Reader, error) {
	size := int64(t.meta.Bytes)
	f := &remote.File{Data: objectOf{t}, Tail: tail, TailOffset: size - t.cold.bytes}
	r, err := f.NewReader(t.meta, c)
	return r, datadir.WithFile(err, t.name)
}

// objectOf is the data of a cold table.
type objectOf struct{ t *table }

// ReadAt implements io.ReaderAt.
func (o objectOf) ReadAt(p []byte, off int64) (int, error) {
	t := o.t
	isScan := t.cold.isScanned()
	if !isScan { // a scan passes by once: it brings nothing back
		t.cold.fetched.Add(uint64(len(p)))
	}
	err := t.db.tiering.cache.ReadAt(t.meta.Object, t.cold.object, int64(t.meta.Bytes), p, off,
		isScan)
	switch {
	case err == nil:
		return len(p), nil
	case errors.Is(err, tier.ErrNotFound):
		if err = t.db.tiering.sameStore(t.db.ctx); err == nil {
			err = datadir.CorruptAt(t.name, off, fmt.Sprintf("object %s is missing", t.cold.object))
		}
	case errors.Is(err, io.ErrUnexpectedEOF):
		err = datadir.CorruptAt(t.name, off, fmt.Sprintf("object %s is truncated", t.cold.object))
	}
	return 0, err
}

// errCold is what a Get meets that may not wait where it is: see getCold.
var errCold = errors.New("the SSTable is in an object store")

// getCold is db.get where a cold table has to be asked. Nothing waits for who reads here, as the
// cleaner does for other Gets: it has a reference to the state, as an iterator has.
func (db *DB) getCold(dst, key []byte, snap *Snapshot, wait patience) ([]byte, error) {
	if err := db.hold(); err != nil { // a request may take long, and Close would not wait
		return dst, err
	}
	defer db.drop()
	s, at := db.acquireView()
	if s == nil {
		return dst, ErrClosed
	}
	defer db.releaseState(s)
	if snap != nil {
		if at = snap.seq; snap.closed.Load() { // after the state was taken
			return dst, ErrClosed
		}
	}
	return s.get(dst, key, at, wait)
}

// lookup is what a table has of a key.
type lookup struct {
	value []byte // behind what the caller had
	kind  sstable.Kind
	seq   sstable.Seq
	ok    bool
}

// getCold finds the newest version of user that is not newer than at.
func (t *table) getCold(dst, user []byte, hash uint64, at sstable.Seq, wait patience) (
	lookup, error,
) {
	found, err := t.lookUp(dst, user, hash, at, wait)
	if _, damaged := errors.AsType[*CorruptError](err); damaged {
		// It may be what was kept of the object that is damaged, or the answer to one request.
		t.remoteCache().Drop(t.meta.Object)
		found, err = t.lookUp(dst, user, hash, at, wait)
	}
	if errors.Is(err, ErrTierAway) { // the filter may have been wrong
		if stub, isKnown := t.getStub(dst, user, at); isKnown && stub.kind != kindStub {
			return stub, nil
		}
	}
	return found, err
}

func (t *table) lookUp(dst, user []byte, hash uint64, at sstable.Seq, wait patience) (
	lookup, error,
) {
	r, err := t.open()
	if err != nil {
		return lookup{value: dst}, err
	}
	defer t.done()
	if !r.MayContain(hash) {
		return lookup{value: dst}, nil
	}
	if wait == waitForStubs {
		if found, isKnown := t.getStub(dst, user, at); isKnown {
			return found, nil
		}
	}
	t.cold.lookups.Add(1)
	defer t.cold.lookups.Add(-1)
	found, err := seekVersion(r, dst, user, at)
	return found, datadir.WithFile(err, t.name)
}

func seekVersion(r *sstable.Reader, dst, user []byte, at sstable.Seq) (lookup, error) {
	found, it := lookup{value: dst}, r.NewIter(sstable.IterOptions{})
	for ok := it.SeekGE(user); ok && same(it.Key().User, user); ok = it.Next() {
		if k := it.Key(); k.Seq() <= at {
			found = lookup{append(dst, it.Value()...), k.Kind(), k.Seq(), true}
			break
		}
	}
	return found, it.Close()
}

// cache is what reads the object of a cold table.
func (t *table) remoteCache() *remote.Cache {
	if t.inBackup() {
		return t.db.restore.cache
	}
	return t.db.tiering.cache
}

// atHand is open without any reading: nil for a cold table that is closed. Flushes ask filters, and
// writers wait for flushes: to open the tails of 18 GB again and again stopped them for a second.
func (t *table) atHand() *sstable.Reader {
	if t.cold == nil {
		return t.reader
	}
	p := &t.db.tiering.readers
	p.mu.Lock()
	defer p.mu.Unlock()
	if t.cold.reader != nil {
		t.cold.users++
	}
	return t.cold.reader
}

// mayContain is that of the reader; true also when that is not at hand.
func (t *table) mayContain(hash uint64) bool {
	r := t.atHand()
	if r == nil {
		return true
	}
	defer t.done()
	return r.MayContain(hash)
}

// hasFilter reports whether mayContain tells keys apart.
func (t *table) hasFilter() bool {
	r := t.atHand()
	if r == nil {
		return false
	}
	defer t.done()
	return r.HasFilter()
}

// readBy is how tables are read from front to back: of a cold one much at a time, as each read is a
// request.
func (t *table) readBy() sstable.IterOptions {
	o := compactionInput
	if t.cold != nil {
		o.ReadaheadBytes = 8 << 20
	}
	return o
}

// newIter walks the whole table, for compactions and the like.
func (t *table) newIter() (*namedIter, error) {
	r, err := t.open()
	if err != nil {
		return nil, err
	}
	it := &namedIter{name: t.name}
	if t.cold != nil {
		it.of = t
	}
	it.Init(r, t.readBy())
	return it, nil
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
				t.use.LastUsed.Store(last)
			}
		}
	}
}

// readFile is the file of a table on this disk under its reader. It notes what no memory could
// answer.
type readFile struct {
	vfs.File
	t *table
}

// ReadAt implements io.ReaderAt.
func (f readFile) ReadAt(p []byte, off int64) (int, error) {
	f.t.use.RecordRead(off, int64(len(p)), int64(f.t.meta.Bytes), f.t.db.age())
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
