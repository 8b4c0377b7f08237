package lsm

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// Tiering (tier.go) moves the data of cold SSTables to an object store, which makes them remote. A
// stub is the small part of a value that Tier.Stub extracts, and that stays on the local disk. A
// caller that needs only that part, such as the version of a value that it replaces, uses GetStub,
// and saves a request to the object store.
//
// If Tier.Stub is set, the stubs of a remote SSTable are in a local file, NNNNNN.stubs. It is an
// SSTable without a filter that has the same keys, sequence numbers and kinds, and a stub in place
// of each value. An expiring entry appears as a put without a stub. The UID of the file is the
// complement of the remote SSTable's, so that neither can be mistaken for the other.
//
// The file is a cache and is not recorded in the manifest. While it is missing or corrupt, lookups
// and scans use the object store, until rebuildStubs has recreated it. The field stubBytes of the
// remote SSTable is the size of the file, or 0 during that time.

// stubBlockBytes is large to keep the index small.
const stubBlockBytes = 16 << 10

// kindStub is the kind of a lookup result that is a stub. It is never stored.
const kindStub = ^sstable.Kind(0)

// errStub is returned together with a stub in place of a value.
var errStub = errors.New("only the stub of the value was read")

// GetStub is like [DB.GetTo], but may append the value's stub (see Tier.Stub) to dst instead of the
// value. It does so when that avoids a request to the object store, and then isStub is true.
func (h Hooks) GetStub(dst, key []byte) (value []byte, isStub bool, err error) {
	value, err = h.db.get(dst, key, readLocal, sstable.NoLimit)
	if err == errRemote {
		value, err = h.db.getRemote(dst, key, nil, readStubOrRemote, nil, sstable.NoLimit)
	}
	if err == errStub {
		return value, true, nil
	}
	return value, false, err
}

func stubsID(m *sstable.Meta) sstable.ID { return sstable.ID{Num: m.Num, UID: ^m.UID} }

// stubFile is the stub file of a remote SSTable. It is opened on first use, and stays open until it
// is found corrupt or the SSTable is closed.
type stubFile struct {
	inUse   sync.RWMutex // shared by readers; exclusive to close a corrupt file
	opening sync.Mutex
	file    vfs.File
	reader  *sstable.Reader // nil while the file is closed
}

func (s *stubFile) open(t *table, size int64) error {
	s.opening.Lock()
	defer s.opening.Unlock()

	if s.reader != nil {
		return nil
	}

	name := datadir.StubsName(t.db.dir, t.meta.Num)
	file, err := t.db.files.Open(name)
	if err != nil {
		return datadir.MissingFile(name, err)
	}

	r, err := sstable.NewReaderWithin(file, size, stubsID(t.meta), t.db.cache,
		t.db.remoteIndexBytes())
	if err != nil {
		return errors.Join(err, file.Close())
	}

	s.file = file
	s.reader = r
	return nil
}

func (s *stubFile) close() {
	if s.reader != nil {
		// Nothing was written, so the errors do not matter.
		_ = s.reader.Close()
		_ = s.file.Close()
		s.reader = nil
	}
}

// useStubs calls read with the stub file of t, if there is one, and reports whether that succeeded.
func (t *table) useStubs(read func(*sstable.Reader) error) bool {
	s := &t.remote.stubs
	s.inUse.RLock()
	size := t.remote.stubBytes.Load()
	if size == 0 {
		s.inUse.RUnlock()
		return false
	}

	err := s.open(t, size)
	if err == nil {
		err = read(s.reader)
	}
	s.inUse.RUnlock()

	if err == nil {
		return true
	}

	err = datadir.WithFile(err, datadir.StubsName(t.db.dir, t.meta.Num))
	if _, isCorrupt := errors.AsType[*CorruptError](err); isCorrupt {
		t.loseStubs(size, err)
	}
	return false
}

// getStub is like getRemote, but reads the stub file. isKnown is false if the object must be read.
func (t *table) getStub(dst, user []byte, at sstable.Seq) (found lookup, isKnown bool) {
	isKnown = t.useStubs(func(r *sstable.Reader) (err error) {
		// A stub is rarely read twice, because its reader is about to overwrite the key.
		found, err = seekVersion(r, sstable.IterOptions{NoFill: true}, dst, user, at)
		return err
	})
	if !isKnown || !found.ok || found.kind != sstable.KindPut {
		return found, isKnown
	}
	found.kind = kindStub
	return found, len(found.value) > len(dst) // an empty stub means that the value has none
}

// stubsExclude reports whether the stubs show that the bounds of o lie between two adjacent keys of
// the remote SSTable t. A scan then needs no request. stubsExclude borrows the buffers of the given
// iterator, which must be closed.
func (t *table) stubsExclude(o sstable.IterOptions, it *sstable.TableIter) (isEmpty bool) {
	if len(o.Upper) == 0 || bytes.Compare(o.Upper, t.meta.Largest.User) > 0 ||
		bytes.Compare(o.Lower, t.meta.Smallest.User) <= 0 {
		return false
	}
	isKnown := t.useStubs(func(r *sstable.Reader) error {
		it.Init(r, sstable.IterOptions{NoFill: o.NoFill})
		isEmpty = it.SeekGE(o.Lower) && bytes.Compare(it.Key().User, o.Upper) >= 0
		return it.Close()
	})
	return isKnown && isEmpty
}

// loseStubs marks the stub file as missing, so that it is rebuilt, unless its size has changed
// since the caller read it.
func (t *table) loseStubs(size int64, why error) {
	t.remote.stubs.inUse.Lock()
	defer t.remote.stubs.inUse.Unlock()
	t.remote.stubs.close() // first, because the rebuild deletes the file
	if t.remote.stubBytes.CompareAndSwap(size, 0) {
		t.db.log.Warn("stub file is corrupt and will be rebuilt", "error", why)
	}
}

// readStubs is part of the scrub: it reads the whole stub file of t to verify it, so that a corrupt
// one is rebuilt while the object is available. Such corruption loses no data and is not reported.
// The error is the reason that the scrub stopped, if it did.
func (r *scrubRun) readStubs(t *table, needed func(*readState) bool) error {
	size := t.remote.stubBytes.Load()
	if size == 0 {
		return nil
	}

	f := &scrubFile{r: r, name: datadir.StubsName(r.db.dir, t.meta.Num), needed: needed}
	err := f.open(size)
	var stubs *sstable.Reader
	if err == nil {
		stubs, err = sstable.NewReader(f, size, stubsID(t.meta), nil)
	}
	if err == nil {
		err = errors.Join(stubs.Failures(1)...) // verifies the blocks up to the first failure
		_ = stubs.Close()                       // it only frees memory
	}
	if err != nil && f.stopped == nil {
		t.loseStubs(size, datadir.WithFile(err, f.name))
	}
	return f.stopped
}

// findStubs sets stubBytes if t has a complete stub file. A crash may have truncated it.
func (tm *tierManager) findStubs(t *table) {
	file, err := tm.db.opts.FS.Open(datadir.StubsName(tm.db.dir, t.meta.Num))
	if err != nil {
		return
	}
	defer file.Close()
	if size, err := file.Size(); err == nil {
		if id, err := sstable.ReadID(file, size); err == nil && id == stubsID(t.meta) {
			t.remote.stubBytes.Store(size)
		}
	}
}

// writeStubs reads t, writes its stub file and returns the size of that file.
func (tm *tierManager) writeStubs(ctx context.Context, t *table) (size int64, err error) {
	tm.removeStubs(t.meta.Num) // do not overwrite it: a scrub may have it open
	file, err := tm.db.opts.FS.Create(datadir.StubsName(tm.db.dir, t.meta.Num))
	if err != nil {
		return 0, err
	}

	out := &tableFile{file: file}
	id := stubsID(t.meta)
	w := sstable.NewWriter(out, sstable.WriterOptions{Num: id.Num, UID: id.UID,
		BlockBytes: stubBlockBytes, FilterBitsPerKey: -1, Compress: true})
	if err = tm.addStubs(ctx, w, t); err == nil {
		_, err = w.Finish()
	}
	if err == nil {
		err = file.Sync()
	}
	if err = errors.Join(err, file.Close()); err != nil {
		tm.removeStubs(t.meta.Num)
		return 0, fmt.Errorf("write the stubs of %s: %w", t.name, err)
	}
	return out.off, nil
}

func (tm *tierManager) addStubs(ctx context.Context, w *sstable.Writer, t *table) error {
	it, err := t.newIter()
	if err != nil {
		return err
	}

	var stub []byte
	for ok := it.First(); ok && err == nil; ok = it.Next() {
		k := it.Key()
		stub = stub[:0]
		if k.Kind() == sstable.KindPut {
			stub = tm.db.opts.Tier.Stub(stub, k.User, it.Value())
		}
		if k.Kind() == sstable.KindExpiring { // it gets no stub, because a stub cannot expire
			k = sstable.MakeKey(k.User, k.Seq(), sstable.KindPut)
		}
		err = errors.Join(w.Add(k, stub), ctx.Err())
	}
	return errors.Join(err, datadir.WithFile(it.Close(), t.name))
}

func (tm *tierManager) removeStubs(num uint64) {
	name := datadir.StubsName(tm.db.dir, num)
	if err := tm.db.remover.Remove(name); err != nil {
		tm.db.log.Warn("cannot remove the stub file of an SSTable", "file", name, "error", err)
	}
}

// rebuildStubs writes the missing stub files of remote SSTables.
func (tm *tierManager) rebuildStubs(ctx context.Context) (failed error) {
	began := time.Now()
	for _, t := range tm.withoutStubs() {
		if tm.shouldYield(began) {
			break
		}

		_, release := tm.db.claim(t) // nil if t is busy, quarantined or obsolete
		if release == nil {
			continue
		}

		size, err := tm.writeStubs(ctx, t)
		t.remote.stubBytes.Store(size)
		t.reportError(err)
		release()
		if errors.Is(err, ErrTierAway) || diskFull(err) || ctx.Err() != nil {
			return err
		}
		failed = cmp.Or(failed, err) // continue with the other SSTables
	}

	return failed
}

func (tm *tierManager) withoutStubs() []*table {
	return tm.db.tablesWhere(func(t *table) bool {
		return t.inStore() && t.remote.stubBytes.Load() == 0
	})
}
