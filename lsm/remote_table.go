package lsm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"

	"golang.org/x/sync/singleflight"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/filecache"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/pacing"
	"kvd/lsm/internal/remote"
	"kvd/lsm/procs"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// A remote SSTable has its data blocks in an object store. The rest of the original file (filter,
// index, properties and footer) stays on the local disk, byte for byte, as NNNNNN.tail. Opening the
// SSTable, or looking up a key that its filter excludes, therefore needs no request.
//
// An SSTable becomes remote at most once, and keeps its number and UID. Moving it back writes a new
// SSTable. See tierManager for when SSTables move. A stub is a short local summary of a remote
// value (see Tier.Stub), and a read window is the period over which the reads of an SSTable are
// counted.
//
// During a restore, an SSTable that has not been downloaded from the backup is represented in the
// same way, but has no tail file. table.inBackup and table.inStore tell the two kinds apart.
//
// The end of this file concerns local SSTables that may become remote: trackedFile records the
// reads by which cold SSTables are chosen, and openVerified checks an SSTable before its upload.

// remoteTable is the state of a remote SSTable. Its reader is opened on first use, because the
// SSTable is rarely read, and stays open until the SSTable is closed.
type remoteTable struct {
	object string // name in the store
	bytes  int64  // size of the tail file when the SSTable was opened

	reader  atomic.Pointer[sstable.Reader] // nil until its first use
	tail    vfs.File                       // set before reader; nil if the tail is in a backup too
	opening singleflight.Group             // concurrent callers share one attempt to open

	stubBytes atomic.Int64 // size of the stub file; 0 if there is none
	stubs     stubFile

	lookups atomic.Int32  // lookups in progress
	fetched atomic.Uint64 // bytes that lookups read from the object in this read window
}

// inStore reports whether the data of the table is in Tier.Store.
func (t *table) inStore() bool { return t.remote != nil && !t.inBackup() }

// openReader returns the reader of t, which t owns. It can fail only for a remote SSTable.
func (t *table) openReader() (*sstable.Reader, error) {
	if r := t.readerIfOpen(); r != nil {
		return r, nil
	}
	_, err, _ := t.remote.opening.Do("", func() (any, error) {
		if t.readerIfOpen() != nil {
			return nil, nil
		}
		reader, tail, err := t.openTail()
		t.remote.tail = tail
		t.remote.reader.Store(reader)
		return nil, err
	})
	return t.readerIfOpen(), err
}

// remoteIndexBytes returns how much of Options.IndexBytes may be in use after a remote SSTable has
// loaded its filter and index. One scan of the tier must not leave local SSTables without memory.
func (db *DB) remoteIndexBytes() int64 { return db.opts.IndexBytes / 2 }

// isScanned reports whether current reads come from a scan, because no lookup is in progress.
func (c *remoteTable) isScanned() bool { return c.lookups.Load() == 0 }

// spansBlocks reports whether the n bytes at off are known to cover several blocks. Such a read
// comes from a scan even while a lookup is in progress, because a lookup reads one block at a time.
func (t *table) spansBlocks(off int64, n int) bool {
	r := t.readerIfOpen()
	return r != nil && !same(r.KeyAt(uint64(off)+1), r.KeyAt(uint64(off)+uint64(n)))
}

// closeRemote closes the open files of a remote SSTable.
func (t *table) closeRemote() error {
	t.remote.stubs.close()
	r := t.remote.reader.Swap(nil)
	if r == nil {
		return nil
	}
	if t.remote.tail == nil {
		return r.Close()
	}
	return errors.Join(r.Close(), t.remote.tail.Close())
}

// initRemote initializes t as a remote SSTable. It does not read the tail. The first reader or the
// scrubber finds any corruption there.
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

// openTail opens the reader of a remote SSTable.
func (t *table) openTail() (*sstable.Reader, vfs.File, error) {
	if t.inBackup() {
		r, err := t.openInBackup()
		return r, nil, err
	}
	file, err := t.db.files.Open(t.name)
	if err != nil {
		return nil, nil, datadir.MissingFile(t.name, err)
	}
	r, err := t.remoteFile(file).NewReader(t.meta, t.db.cache, t.db.remoteIndexBytes())
	if err != nil {
		_ = file.Close() // report the first error
		return nil, nil, datadir.WithFile(err, t.name)
	}
	return r, file, nil
}

// remoteFile joins the object of t and the given tail.
func (t *table) remoteFile(tail io.ReaderAt) *remote.File {
	return &remote.File{Data: objectReader{t}, Tail: tail,
		TailOffset: int64(t.meta.Bytes) - t.remote.bytes}
}

// objectReader reads the data blocks of a remote SSTable through the cache.
type objectReader struct{ t *table }

// ReadAt implements io.ReaderAt.
func (o objectReader) ReadAt(p []byte, off int64) (int, error) {
	t := o.t
	isScan := t.remote.isScanned() || (len(p) >= remote.BulkBytes && t.spansBlocks(off, len(p)))
	if !isScan { // a scan reads the data once, which is no reason to move it back
		t.remote.fetched.Add(uint64(len(p)))
	}

	err := t.db.tiering.cache.ReadAt(t.meta.Object, t.remote.object, int64(t.meta.Bytes), p, off,
		isScan)
	switch {
	case err == nil:
		return len(p), nil
	case errors.Is(err, tier.ErrNotFound):
		// A missing object is corruption only if this is still the store that it was written to.
		if err = t.db.tiering.checkSameStore(t.db.ctx); err == nil {
			err = datadir.CorruptAt(t.name, off, fmt.Sprintf("object %s is missing",
				t.remote.object))
		}
	case errors.Is(err, io.ErrUnexpectedEOF):
		err = datadir.CorruptAt(t.name, off, fmt.Sprintf("object %s is truncated", t.remote.object))
	}
	return 0, err
}

// errRemote means that a lookup needs a remote SSTable, which its readTier does not allow. See
// DB.getRemote.
var errRemote = errors.New("the SSTable is in an object store")

// getRemote is the slow path of DB.get, for lookups that need a remote SSTable. The fast path runs
// in a read-copy-update (RCU) section, during which flushed memtables cannot be freed; see
// readState. A request to the store may be slow, so getRemote instead holds a reference to the read
// state, as an iterator does.
//
// The argument wait says which storage the lookup may read, and so how long it may wait; see
// readTier in version.go. If valid is not nil, it records when the result expires; see readTime.
// limit is the largest value that the caller accepts, or existenceOnly if it discards the value.
func (db *DB) getRemote(dst, key []byte, snap *Snapshot, wait readTier, valid *validity,
	limit int) ([]byte, error) {
	if err := db.beginCall(); err != nil { // Close must wait for the request
		return dst, err
	}
	defer db.endCall()

	s, at, when := db.acquireView()
	if s == nil {
		return dst, ErrClosed
	}
	defer db.releaseState(s)

	if snap != nil {
		at = snap.seq
		if snap.closed.Load() { // checked after the state is acquired; see Snapshot.getTo
			return dst, ErrClosed
		}
		when = snap.time
	}

	when.valid = valid
	if limit != existenceOnly { // a size limit does not apply to remote values; see GetAtMost
		limit = sstable.NoLimit
	}
	return s.get(dst, key, at, when, wait, limit)
}

// lookup is the result of searching one SSTable for a key.
type lookup struct {
	value []byte // appended to the caller's buffer
	kind  sstable.Kind
	seq   sstable.Seq
	ok    bool
}

// getRemote searches one remote SSTable for the newest version of a user key whose sequence number
// is not above at. hash is the hash of the key for the bloom filter.
func (t *table) getRemote(dst, user []byte, hash uint64, at sstable.Seq, wait readTier) (
	lookup, error,
) {
	found, err := t.lookUp(dst, user, hash, at, wait)
	if _, isCorrupt := errors.AsType[*CorruptError](err); isCorrupt {
		// The corruption may be in the cache or in one response rather than in the object.
		t.remoteCache().Drop(t.meta.Object)
		found, err = t.lookUp(dst, user, hash, at, wait)
	}

	// While the store is unavailable, the stub file can still show that the key is deleted, or that
	// the match of the filter was a false positive. A result of kindStub lacks the value, so it is
	// of no use here.
	if errors.Is(err, ErrTierAway) {
		if stub, isKnown := t.getStub(dst, user, at); isKnown && stub.kind != kindStub {
			return stub, nil
		}
	}
	return found, err
}

// lookUp is one attempt of table.getRemote. It consults the bloom filter, then the stub file if the
// caller accepts a stub, and only then the data blocks in the object store.
func (t *table) lookUp(dst, user []byte, hash uint64, at sstable.Seq, wait readTier) (
	lookup, error,
) {
	r, err := t.openReader()
	if err != nil {
		return lookup{value: dst}, err
	}

	t.remote.lookups.Add(1)
	defer t.remote.lookups.Add(-1)

	if matches, err := r.CheckFilter(hash); !matches {
		return lookup{value: dst}, datadir.WithFile(err, t.name)
	}

	if wait == readStubOrRemote {
		if found, isKnown := t.getStub(dst, user, at); isKnown {
			return found, nil
		}
	}
	found, err := seekVersion(r, sstable.IterOptions{}, dst, user, at)
	return found, datadir.WithFile(err, t.name)
}

// seekVersion finds the newest version of user in r that is not newer than at.
func seekVersion(r *sstable.Reader, o sstable.IterOptions, dst, user []byte, at sstable.Seq) (
	lookup, error,
) {
	found := lookup{value: dst}
	it := r.NewIter(o)
	for ok := it.SeekGE(user); ok && same(it.Key().User, user); ok = it.Next() {
		if k := it.Key(); k.Seq() <= at {
			found = lookup{append(dst, it.Value()...), k.Kind(), k.Seq(), true}
			break
		}
	}
	return found, it.Close()
}

// remoteCache returns the cache through which the object of t is read.
func (t *table) remoteCache() *remote.Cache {
	if t.inBackup() {
		return t.db.restore.cache
	}
	return t.db.tiering.cache
}

// readerIfOpen is like openReader, but does no I/O: it returns nil for a remote SSTable whose
// reader is closed. A flush consults the filters of older SSTables through it, and must not open
// readers, because writers wait for flushes. Repeatedly opening the tails of 18 GB of data stalled
// writers for a second.
func (t *table) readerIfOpen() *sstable.Reader {
	if t.remote == nil {
		return t.reader.Load()
	}
	return t.remote.reader.Load()
}

// mayContain consults the bloom filter of t. It returns true if that is not in memory.
func (t *table) mayContain(hash uint64) bool {
	r := t.readerIfOpen()
	return r == nil || r.MayContain(hash)
}

// hasFilter reports whether mayContain can exclude any key.
func (t *table) hasFilter() bool {
	r := t.readerIfOpen()
	return r != nil && r.HasFilter()
}

// scanOptions returns the options for reading t sequentially. A remote SSTable gets a large
// readahead, because each read is a request.
func (t *table) scanOptions() sstable.IterOptions {
	o := compactionInput
	if t.remote != nil {
		o.ReadaheadBytes = int(min(t.db.opts.bufferBytes()/2, 8<<20))
	}
	return o
}

// newIter returns an iterator over all of t, for compactions and other bulk reads.
func (t *table) newIter() (*namedIter, error) {
	r, err := t.openReader()
	if err != nil {
		return nil, err
	}
	it := &namedIter{name: t.name}
	it.Init(r, t.scanOptions())
	return it, nil
}

// restoreReadTimes sets the last use of the SSTables to the times recorded in the manifest, so that
// a restart does not change which of them count as cold.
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

// trackedFile wraps the file of a local SSTable and records its reads, which are the block cache
// misses, in the SSTable's usage. That shows the tierManager which SSTables are cold.
type trackedFile struct {
	*filecache.File
	t         *table
	dataBytes int64 // 0 while the table is being opened
}

// record ignores the filter and the index, which stay local anyway.
func (f *trackedFile) record(off int64, n int) {
	if off < f.dataBytes {
		f.t.usage.RecordRead(off, int64(n), int64(f.t.meta.Bytes), f.t.db.age())
	}
}

// ReadAt implements io.ReaderAt.
func (f *trackedFile) ReadAt(p []byte, off int64) (int, error) {
	f.record(off, len(p))
	return f.File.ReadAt(p, off)
}

// TryReadAt implements filecache.TryReaderAt. It records only successful reads, because the caller
// repeats the others with ReadAt.
func (f *trackedFile) TryReadAt(p []byte, off int64) (filled, started bool) {
	filled, started = f.File.TryReadAt(p, off)
	if filled {
		f.record(off, len(p))
	}
	return filled, started
}

// ReadMapped is like [filecache.File.ReadMapped], and records reads as TryReadAt does.
func (f *trackedFile) ReadMapped(p []byte, off int64) bool {
	filled := f.File.ReadMapped(p, off)
	if filled {
		f.record(off, len(p))
	}
	return filled
}

// openVerified verifies all of a local SSTable before its upload (tier_move.go), and returns a copy
// of t that supports only newIter. The caller closes the copy's reader. Its reads do not count as
// use, and they yield the processor.
func (t *table) openVerified(ctx context.Context) (*table, error) {
	procs.Begin()
	defer procs.End()

	id := sstable.ID{Num: t.meta.Num, UID: t.meta.UID}
	file := pacing.Reader(ctx, &yieldingFile{file: t.file})
	r, err := sstable.NewReader(file, int64(t.meta.Bytes), id, nil)
	if err != nil {
		return nil, datadir.WithFile(err, t.name)
	}
	if err := r.Verify(); err != nil {
		_ = r.Close() // it only frees memory
		return nil, datadir.WithFile(err, t.name)
	}

	verified := &table{meta: t.meta, name: t.name, db: t.db}
	verified.reader.Store(r)
	return verified, nil
}

// yieldingFile yields the processor between reads, as a flush does. It is not safe for concurrent
// use.
type yieldingFile struct {
	file    vfs.File
	credit  int // bytes until the next yield
	yielder procs.Yielder
}

// ReadAt implements io.ReaderAt.
func (f *yieldingFile) ReadAt(p []byte, off int64) (int, error) {
	f.credit -= len(p)
	if f.credit < 0 {
		f.credit = flushYieldBytes
		f.yielder.Yield()
	}
	return f.file.ReadAt(p, off)
}
