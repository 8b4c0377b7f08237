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

// remoteTable is what a cold table has in place of a reader that is always open: filter and index
// take a hundredth of the data, in memory for a table that hardly anybody reads.
type remoteTable struct {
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
func (t *table) inStore() bool { return t.remote != nil && !t.inBackup() }

// opening is for all who wait for the same reader.
type opening struct {
	done chan struct{}
	err  error // once done is closed
}

// readers are the cold tables that are open, those used last at the end.
type readerCache struct {
	mu     sync.Mutex
	open   []*table
	bytes  int64
	budget int64
}

// acquireReader returns the reader of the table, for who calls done when it is used no more. Only
// that of a cold table can fail to open.
func (t *table) acquireReader() (*sstable.Reader, error) {
	if t.remote == nil {
		return t.reader, nil
	}
	p, c := &t.db.tiering.readers, t.remote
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

// releaseReader ends a use of the reader that open returned.
func (t *table) releaseReader() {
	if t.remote == nil {
		return
	}
	p := &t.db.tiering.readers
	p.mu.Lock()
	defer p.mu.Unlock()
	t.remote.users--
	p.trimLocked()
}

// trimLocked closes readers that nobody uses, those first that were used longest ago, until the
// rest is within the budget.
func (p *readerCache) trimLocked() {
	for i := 0; i < len(p.open) && p.bytes > p.budget; {
		if p.open[i].remote.users > 0 {
			i++
			continue
		}
		_ = p.open[i].remote.closeLocked(p) // nothing was written
		p.open = slices.Delete(p.open, i, i+1)
	}
}

func (c *remoteTable) closeLocked(p *readerCache) error {
	err := c.reader.Close()
	if c.tail != nil {
		err = errors.Join(err, c.tail.Close())
	}
	p.bytes -= c.bytes
	c.reader, c.tail = nil, nil
	return err
}

// isScanned reports whether who reads the table goes from key to key, for nobody looks for one.
func (c *remoteTable) isScanned() bool { return c.lookups.Load() == 0 }

// closeRemote is close for a cold table.
func (t *table) closeRemote() error {
	p := &t.db.tiering.readers
	p.mu.Lock()
	defer p.mu.Unlock()
	if t.remote.reader == nil {
		return nil
	}
	p.open = slices.DeleteFunc(p.open, func(o *table) bool { return o == t })
	return t.remote.closeLocked(p)
}

// initRemote makes t a cold table. It reads nothing: what is wrong with the tail is found by the
// first who needs it, or by the scrub.
func (tm *tierManager) initRemote(t *table) error {
	if tm.db.opts.Tier.Store == nil {
		return ErrNoTier
	}
	size, err := tm.db.opts.FS.Size(t.name)
	t.remote = &remoteTable{object: manifest.ObjectName(t.meta.Num, t.meta.Object), bytes: size}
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
	f := &remote.File{Data: objectReader{t}, Tail: tail, TailOffset: size - t.remote.bytes}
	r, err := f.NewReader(t.meta, c)
	return r, datadir.WithFile(err, t.name)
}

// objectReader is the data of a cold table.
type objectReader struct{ t *table }

// ReadAt implements io.ReaderAt.
func (o objectReader) ReadAt(p []byte, off int64) (int, error) {
	t := o.t
	isScan := t.remote.isScanned()
	if !isScan { // a scan passes by once: it brings nothing back
		t.remote.fetched.Add(uint64(len(p)))
	}
	err := t.db.tiering.cache.ReadAt(t.meta.Object, t.remote.object, int64(t.meta.Bytes), p, off,
		isScan)
	switch {
	case err == nil:
		return len(p), nil
	case errors.Is(err, tier.ErrNotFound):
		if err = t.db.tiering.checkSameStore(t.db.ctx); err == nil {
			err = datadir.CorruptAt(t.name, off, fmt.Sprintf("object %s is missing",
				t.remote.object))
		}
	case errors.Is(err, io.ErrUnexpectedEOF):
		err = datadir.CorruptAt(t.name, off, fmt.Sprintf("object %s is truncated", t.remote.object))
	}
	return 0, err
}

// errRemote is what a Get meets that may not wait where it is: see getRemote.
var errRemote = errors.New("the SSTable is in an object store")

// getRemote is db.get where a cold table has to be asked. Nothing waits for who reads here, as the
// cleaner does for other Gets: it has a reference to the state, as an iterator has.
func (db *DB) getRemote(dst, key []byte, snap *Snapshot, wait readTier) ([]byte, error) {
	if err := db.beginCall(); err != nil { // a request may take long, and Close would not wait
		return dst, err
	}
	defer db.endCall()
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

// getRemote finds the newest version of user that is not newer than at.
func (t *table) getRemote(dst, user []byte, hash uint64, at sstable.Seq, wait readTier) (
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

func (t *table) lookUp(dst, user []byte, hash uint64, at sstable.Seq, wait readTier) (
	lookup, error,
) {
	r, err := t.acquireReader()
	if err != nil {
		return lookup{value: dst}, err
	}
	defer t.releaseReader()
	if !r.MayContain(hash) {
		return lookup{value: dst}, nil
	}
	if wait == readStubOrRemote {
		if found, isKnown := t.getStub(dst, user, at); isKnown {
			return found, nil
		}
	}
	t.remote.lookups.Add(1)
	defer t.remote.lookups.Add(-1)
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

// readerIfOpen is open without any reading: nil for a cold table that is closed. Flushes ask
// filters, and writers wait for flushes: to open the tails of 18 GB again and again stopped them
// for a second.
func (t *table) readerIfOpen() *sstable.Reader {
	if t.remote == nil {
		return t.reader
	}
	p := &t.db.tiering.readers
	p.mu.Lock()
	defer p.mu.Unlock()
	if t.remote.reader != nil {
		t.remote.users++
	}
	return t.remote.reader
}

// mayContain is that of the reader; true also when that is not at hand.
func (t *table) mayContain(hash uint64) bool {
	r := t.readerIfOpen()
	if r == nil {
		return true
	}
	defer t.releaseReader()
	return r.MayContain(hash)
}

// hasFilter reports whether mayContain tells keys apart.
func (t *table) hasFilter() bool {
	r := t.readerIfOpen()
	if r == nil {
		return false
	}
	defer t.releaseReader()
	return r.HasFilter()
}

// scanOptions is how tables are read from front to back: of a cold one much at a time, as each read
// is a request.
func (t *table) scanOptions() sstable.IterOptions {
	o := compactionInput
	if t.remote != nil {
		o.ReadaheadBytes = 8 << 20
	}
	return o
}

// newIter walks the whole table, for compactions and the like.
func (t *table) newIter() (*namedIter, error) {
	r, err := t.acquireReader()
	if err != nil {
		return nil, err
	}
	it := &namedIter{name: t.name}
	if t.remote != nil {
		it.of = t
	}
	it.Init(r, t.scanOptions())
	return it, nil
}

// restoreReadTimes tells the tables when they were read last before the database was opened.
func (v *version) restoreReadTimes(reads []manifest.TableRead) {
	at := make(map[uint64]int64, len(reads))
	for _, r := range reads {
		at[r.Table] = r.At
	}
	for _, tables := range v.tables {
		for _, t := range tables {
			if last, ok := at[t.meta.Num]; ok {
				t.usage.LastUsed.Store(last)
			}
		}
	}
}

// trackedFile is the file of a table on this disk under its reader. It notes what no memory could
// answer.
type trackedFile struct {
	vfs.File
	t *table
}

// ReadAt implements io.ReaderAt.
func (f trackedFile) ReadAt(p []byte, off int64) (int, error) {
	f.t.usage.RecordRead(off, int64(len(p)), int64(f.t.meta.Bytes), f.t.db.age())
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
