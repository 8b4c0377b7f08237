package lsm

import (
	"cmp"
	"errors"
	"io"
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/remote"
	"kvd/lsm/procs"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// tableFile writes a file sequentially; sstable.Writer does the buffering. It starts writeback as
// it goes. Otherwise the final sync would write the whole file at once and delay other I/O, above
// all that of the WAL.
type tableFile struct {
	file     vfs.File
	off      int64
	started  int64 // writeback has been started up to this offset
	isShared bool  // the disk also serves a server's requests, so writeback starts after each write

	written *atomic.Int64 // if not nil, counts the bytes
}

const startWritingBytes = 1 << 20

// Write implements io.Writer.
func (f *tableFile) Write(p []byte) (int, error) {
	n, err := f.file.WriteAt(p, f.off)
	f.off += int64(n)
	if f.written != nil {
		f.written.Add(int64(n))
	}
	if f.isShared || f.off-f.started >= startWritingBytes {
		f.startWriting()
	}
	return n, err
}

// startWriting omits a partial page, which the next write would make dirty again.
func (f *tableFile) startWriting() {
	end := f.off - f.off%int64(os.Getpagesize())
	if end > f.started { // a length of 0 would mean the rest of the file
		vfs.StartWriting(f.file, f.started, end-f.started)
	}
	f.started = end
}

// tableWriter creates, writes and syncs one SSTable. It is the compaction.Output of flushes and
// compactions. It also estimates the shadowed bytes: the space of the older versions, in other
// SSTables, that its entries replace; see shadow_estimate.go.
type tableWriter struct {
	*sstable.Writer
	db     *DB
	num    uint64
	out    tableFile
	shadow shadowEstimator // inactive unless the caller sets shadow.older

	reserved bool // the file is finished but still open, under filecache.Cache.ReserveWriter
}

var _ compaction.Output = (*tableWriter)(nil)

// createTable starts a table for level.
func (db *DB) createTable(level int) (*tableWriter, error) {
	num := db.beginTable()
	w := &tableWriter{db: db, num: num}
	file, err := db.opts.FS.Create(datadir.TableName(db.dir, num))
	if err != nil {
		w.remove()
		return nil, err
	}

	w.out.file = file
	w.out.isShared = db.compactor.serverYield() != nil // a server has called SetCompactionYield
	w.Writer = db.writers.get()
	w.Reset(&w.out, db.tableOptions(num, level))
	return w, nil
}

// tableOptions returns the format of a new SSTable with the given number, for the given level.
func (db *DB) tableOptions(num uint64, level int) sstable.WriterOptions {
	sizes := db.state.Load().version.sizes()
	o := sstable.WriterOptions{
		Num:              num,
		UID:              datadir.RandomID(),
		BlockBytes:       db.opts.BlockBytes,
		FilterBitsPerKey: db.opts.FilterBitsPerKey,
		Compress:         db.disk.State().Compaction.Compress(&sizes, level),
		Zstd:             db.opts.Compaction.UsesZstd(level),
		SmallBlocks:      db.prefersSmallBlocks(),
	}
	if level == ValueLevel {
		o.IsValueFile = true
		o.FilterBitsPerKey = -1 // lookups search only for keys that the file contains
	}
	return o
}

// prefersSmallBlocks reports whether reads often miss the block cache, and then mostly decode. In
// the cache, large blocks make scans faster. Where a read is a system call, or waits for a disk or
// an object store, their smaller index and better compression matter more.
func (db *DB) prefersSmallBlocks() bool {
	const usualCompression = 2
	dataBytes := usualCompression*db.disk.tableBytes.Load() + db.opts.MemtableBytes
	return db.choosesBlockBytes && dataBytes >= db.opts.CacheBytes && db.files.MayMapReads()
}

// Add adds an entry and updates the estimate of shadowed bytes.
func (w *tableWriter) Add(k sstable.Key, value []byte) error {
	w.shadow.add(k, len(value))
	return w.Writer.Add(k, value)
}

// CopyEntry is like Add for the iterator's entry, which is a put.
func (w *tableWriter) CopyEntry(it *sstable.TableIter) error {
	w.shadow.add(it.Key(), len(it.Value()))
	return w.Copy(it)
}

// Finish completes the SSTable and starts writeback of the remainder. A compaction syncs its
// outputs together at its end, and they stay open until then. If Options.MaxOpenFiles does not
// allow that, Finish syncs the SSTable immediately.
func (w *tableWriter) Finish() (sstable.Meta, error) {
	w.AddReclaimable(w.shadow.bytes())
	meta, err := w.Writer.Finish()
	if err != nil {
		return sstable.Meta{}, err
	}

	w.out.startWriting()
	if int64(w.BufferBytes()) <= w.db.opts.bufferBytes() { // large values enlarge the buffers
		w.db.writers.put(w.Writer)
	}
	w.Writer = nil // the pool may now own it

	w.reserved = w.db.files.ReserveWriter()
	if !w.reserved {
		return meta, w.Sync()
	}
	return meta, nil
}

// Sync makes the contents of a finished SSTable durable and closes its file. The caller syncs the
// directory, once for all new SSTables.
func (w *tableWriter) Sync() error {
	if w.out.file == nil {
		return nil // Finish has synced it
	}
	err := w.out.file.Sync()
	if closeErr := w.close(); err == nil {
		err = closeErr
	}
	return err
}

func (w *tableWriter) close() error {
	err := w.out.file.Close()
	w.out.file = nil
	if w.reserved {
		w.db.files.ReleaseWriter()
	}
	return err
}

// Abort discards the SSTable and deletes its file.
func (w *tableWriter) Abort() {
	if w.out.file != nil {
		_ = w.close() // its contents do not matter
	}
	w.remove()
}

func (w *tableWriter) remove() { w.db.removePending(w.num) }

// writerPool caches SSTable writers, which hold several megabytes of buffers: one for each
// compaction worker and one for the flush. A sync.Pool would drop them after two garbage
// collections, and growing the buffers again would cause half of all garbage.
type writerPool struct {
	mu    sync.Mutex
	spare []*sstable.Writer
}

func (p *writerPool) get() *sstable.Writer {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := len(p.spare)
	if n == 0 {
		return new(sstable.Writer)
	}
	w := p.spare[n-1]
	p.spare = p.spare[:n-1]
	return w
}

func (p *writerPool) put(w *sstable.Writer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.spare) <= compaction.WorkersMax(procs.All()) {
		p.spare = append(p.spare, w)
	}
}

// empty releases the spare writers.
func (p *writerPool) empty() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.spare = nil
}

// beginTable allocates the number of a new SSTable and adds it to pendingTables. Both happen under
// mu, because Check reports an SSTable that is neither pending nor listed as leaked. The entry is
// removed when a version lists the SSTable, or after its file is deleted.
func (db *DB) beginTable() uint64 {
	db.mu.Lock()
	defer db.mu.Unlock()
	num := db.newFileNum()
	db.pendingTables[num] = struct{}{}
	return num
}

// removePending deletes the file of an SSTable that will not be installed.
func (db *DB) removePending(num uint64) {
	name := datadir.TableName(db.dir, num)
	if err := db.remover.Remove(name); err != nil {
		db.log.Warn("cannot remove an SSTable", "file", name, "error", err)
	}
	db.mu.Lock()
	delete(db.pendingTables, num)
	db.mu.Unlock()
}

// freeStepBytes takes about 2 ms to free. Freeing 64 MiB at once delays WAL syncs by 35 ms.
const freeStepBytes = 2 << 20

// removeInSteps deletes an obsolete SSTable. On a server, it keeps the deleted file open and
// truncates it in steps, between which it yields to requests; see Hooks.SetCompactionYield. It does
// not truncate a file that a checkpoint shares or that a program such as cp has open.
func (db *DB) removeInSteps(name string, size int64) error {
	if db.compactor.serverYield() == nil || size <= freeStepBytes {
		return db.remover.Remove(name)
	}

	f, err := db.opts.FS.OpenReadWrite(name)
	if err != nil {
		return db.remover.Remove(name)
	}

	err = db.remover.Remove(name)
	began := time.Now()
	if err == nil && vfs.IsLastReference(f) {
		for size -= freeStepBytes; size > 0 && f.Truncate(size) == nil; size -= freeStepBytes {
			db.compactor.yieldToServer(db.ctx, time.Since(began))
			began = time.Now()
		}
	}

	_ = f.Close() // frees the rest; the contents no longer matter
	db.compactor.yieldToServer(db.ctx, time.Since(began))
	return err
}

// openTable opens a table for reading. Its descriptor belongs to db.files, which may reopen the
// file by name, so the file must not be deleted before table.close.
func (db *DB) openTable(meta *sstable.Meta) (*table, error) {
	t := &table{meta: meta, name: datadir.LocalName(db.dir, meta), db: db,
		usage: remote.NewUsage(int64(meta.Bytes), db.age())}
	t.mark.initNew(db) // for the schedule of the scrub; see scrubMark
	var err error
	if meta.IsRemote() {
		if err = db.tiering.initRemote(t); err != nil {
			return nil, err
		}
		meta.ExpiringBytes = t.remoteExpiringBytes()
		return t, nil
	}

	cached, err := db.files.Open(t.name)
	// During a restore, a missing file is read from the backup; see RestoreSource.
	if errors.Is(err, fs.ErrNotExist) && db.manifest.Restoring {
		db.restore.initInBackup(t)
		return t, nil
	}
	if err != nil {
		return nil, datadir.MissingFile(t.name, err)
	}

	t.file = cached
	tracked := &trackedFile{File: cached, t: t}
	size, err := t.file.Size()
	if err == nil && size != int64(meta.Bytes) {
		err = &CorruptError{File: t.name, Offset: size, Reason: "size differs from the manifest"}
	}

	var r *sstable.Reader
	if err == nil {
		id := sstable.ID{Num: meta.Num, UID: meta.UID}
		file := io.ReaderAt(t.file)
		if db.opts.Tier.Store != nil {
			file = tracked // tiering must know which SSTables are read
		}
		r, err = sstable.NewReaderWithin(file, size, id, db.cache, db.opts.IndexBytes)
	}

	if err != nil {
		_ = t.file.Close() // report the first error
		return nil, datadir.WithFile(err, t.name)
	}

	t.reader.Store(r)
	// A paged index stays on disk and is read in pages. Record that the memory for indexes is
	// short; see index_memory.go.
	if _, isPaged := r.IndexBytes(); isPaged && db.opts.IndexBytes > 0 {
		db.indexes.isShort.Store(true)
	}

	p := r.Properties()
	tracked.dataBytes = int64(p.DataBytes)
	// The manifest lacks these fields. They can be set here, because meta is not shared yet.
	meta.Shadowed = p.Shadowed
	meta.Reclaimable = p.Reclaimable
	meta.Raw = p.Raw
	meta.Cleared = p.Cleared
	meta.ExpiringBytes = p.ExpiringBytes
	db.disk.tableBytes.Add(size)
	return t, nil
}

// Opening an SSTable takes four dependent reads, so openTables uses a further goroutine for every
// tablesPerOpener of them, up to maxOpeners.
const tablesPerOpener, maxOpeners = 8, 16

// openTables opens SSTables, roughly in the given order, and returns them by number. On error, it
// also returns those that it has opened. The parameter named rest, if not nil, is called after each
// SSTable with the time that it has taken, and may pause.
func (db *DB) openTables(added []LevelTable, rest func(time.Duration)) (map[uint64]*table, error) {
	tables := make([]*table, len(added))
	errs := make([]error, len(added))
	var next atomic.Int64
	open := func() {
		for i := next.Add(1) - 1; i < int64(len(added)); i = next.Add(1) - 1 {
			began := time.Now()
			tables[i], errs[i] = db.openTable(added[i].Meta)
			if errs[i] != nil {
				next.Store(int64(len(added))) // stops all goroutines
			}
			if rest != nil {
				rest(time.Since(began))
			}
		}
	}

	var others sync.WaitGroup
	for range min(len(added)/tablesPerOpener, maxOpeners-1) {
		others.Go(open)
	}
	open()
	others.Wait()

	opened := make(map[uint64]*table, len(tables))
	for _, t := range tables {
		if t != nil {
			opened[t.meta.Num] = t
		}
	}
	return opened, cmp.Or(errs...)
}

// closeFile closes the file but keeps the reader's memory, which open iterators may still use.
func (t *table) closeFile() error {
	if t.remote != nil {
		return nil
	}
	return t.file.Close()
}

// uncount subtracts a closed SSTable from the disk space that the database holds.
func (t *table) uncount() {
	if t.remote == nil {
		t.db.disk.tableBytes.Add(-int64(t.meta.Bytes))
	}
}

func (t *table) close() error {
	if t.remote != nil {
		return t.closeRemote()
	}
	err := t.reader.Load().Close()
	if closeErr := t.file.Close(); err == nil {
		err = closeErr
	}
	return err
}
