package filecache

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/kv"
	"kvd/lsm/vfs"
)

// process is a file system with a limit on descriptors. Each file contains its own name.
type process struct {
	*vfs.Mem
	beforeRead func(name string) // may be nil
	canTry     bool              // its files implement TryReaderAt

	mu                      sync.Mutex
	limit                   int
	open, peak, opens, fail int
}

type processFile struct {
	vfs.File
	p    *process
	name string
}

type tryFile struct{ processFile }

func (p *process) Open(name string) (vfs.File, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.open >= p.limit {
		p.fail++
		return nil, &fs.PathError{Op: "open", Path: name, Err: syscall.EMFILE}
	}
	f, err := p.Mem.Open(name)
	if err != nil {
		return nil, err
	}
	p.open++
	p.opens++
	p.peak = max(p.peak, p.open)
	if p.canTry {
		return tryFile{processFile{f, p, name}}, nil
	}
	return processFile{f, p, name}, nil
}

func (f processFile) ReadAt(b []byte, off int64) (int, error) {
	if f.p.beforeRead != nil {
		f.p.beforeRead(f.name)
	}
	return f.File.ReadAt(b, off)
}

func (f processFile) Close() error {
	f.p.mu.Lock()
	defer f.p.mu.Unlock()
	f.p.open--
	return f.File.Close()
}

func (f tryFile) TryReadAt(b []byte, off int64) (filled, started bool) {
	_, err := f.ReadAt(b, off)
	return err == nil, false
}

func tryFill(f *File, b []byte) bool {
	filled, _ := f.TryReadAt(b, 0)
	return filled
}

func newProcess() *process { return &process{Mem: vfs.NewMem(), limit: 1000} }

func nameOf(i int) string { return fmt.Sprintf("f%03d", i) }

func create(t *testing.T, p *process, i int) {
	t.Helper()
	f, err := p.Create(nameOf(i))
	if err == nil {
		_, err = f.WriteAt([]byte(nameOf(i)), 0)
		err = errors.Join(err, f.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
}

func openFiles(t *testing.T, p *process, c *Cache, n int) (files []*File) {
	t.Helper()
	for i := range n {
		create(t, p, i)
		f, err := c.Open(nameOf(i))
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, f)
	}
	return files
}

func read(f *File) error {
	b := make([]byte, 4)
	if _, err := f.ReadAt(b, 0); err != nil {
		return err
	}
	if string(b) != f.name {
		return fmt.Errorf("read %q from %s", b, f.name)
	}
	return nil
}

func mustRead(t *testing.T, files ...*File) {
	t.Helper()
	for _, f := range files {
		if err := read(f); err != nil {
			t.Error(err)
		}
	}
}

// Readers outnumber the limit, and files are closed while they are being read.
func TestLimitHoldsUnderConcurrentReads(t *testing.T) {
	for _, limit := range []int{1, 2, 5} {
		p := newProcess()
		p.beforeRead, p.canTry = func(string) { runtime.Gosched() }, true
		c := New(p, limit)
		files := openFiles(t, p, c, 12)
		var closing [12]atomic.Bool
		var wg sync.WaitGroup
		for seed := range uint64(12) {
			wg.Go(func() {
				r := rand.New(rand.NewPCG(seed, 1))
				for range 200 {
					i := r.IntN(len(files))
					if b := make([]byte, 4); tryFill(files[i], b) && string(b) != nameOf(i) {
						t.Errorf("TryReadAt read %q from file %d", b, i)
					}
					if err := read(files[i]); err != nil && !(closing[i].Load() && errors.Is(err, fs.ErrClosed)) {
						t.Error(err)
					}
				}
				closing[seed].Store(true)
				if err := files[seed].Close(); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		open, reopens := c.Stats()
		if p.peak != limit || p.open != 0 || open != 0 || int(reopens) != p.opens-len(files) {
			t.Errorf("limit %d: peak %d, %d left open, %d opens; Stats reports %d open and %d reopens",
				limit, p.peak, p.open, p.opens, open, reopens)
		}
	}
}

func TestReadsOfOpenFilesTakeNoLock(t *testing.T) {
	for _, n := range []int{4, 5} { // below the limit and beyond it
		p := newProcess()
		c := New(p, 4)
		f, b := openFiles(t, p, c, n)[n-1], make([]byte, 4)
		c.mu.Lock()
		f.mu.Lock()
		allocs := testing.AllocsPerRun(10, func() {
			if _, err := f.ReadAt(b, 0); err != nil {
				t.Error(err)
			}
		})
		if n, err := f.ReadAt(b, 2); allocs != 0 || n != 2 || err != io.EOF {
			t.Errorf("%v allocations; a read across the end returned %d, %v", allocs, n, err)
		}
	}
}

func TestFrequentlyReadFileStaysOpen(t *testing.T) {
	p := newProcess()
	files := openFiles(t, p, New(p, 4), 40)
	hot := files[39]
	d := hot.open.Load()
	for _, cold := range files[:30] {
		mustRead(t, hot, cold)
	}
	if hot.open.Load() != d {
		t.Error("the file was evicted")
	}
}

func TestEvictionDuringRead(t *testing.T) {
	for _, isFirst := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			p := newProcess()
			c := New(p, 1)
			c.evicting.Store(!isFirst)
			f := openFiles(t, p, c, 1)[0]
			create(t, p, 1)
			resume := make(chan struct{})
			p.beforeRead = func(string) { <-resume }
			var wg sync.WaitGroup
			wg.Go(func() { mustRead(t, f) })
			synctest.Wait()
			var opened atomic.Bool
			wg.Go(func() {
				_, err := c.Open(nameOf(1))
				opened.Store(err == nil)
			})
			synctest.Wait()
			// The first eviction interrupts the read, which is repeated. Later ones wait for it.
			if opened.Load() != isFirst {
				t.Errorf("first eviction: %v, opened during the read: %v", isFirst, opened.Load())
			}
			close(resume)
			if wg.Wait(); !opened.Load() || p.peak != 1 {
				t.Errorf("opened: %v, peak %d", opened.Load(), p.peak)
			}
		})
	}
}

func TestMissingFileIsCorruption(t *testing.T) {
	p := newProcess()
	c := New(p, 1)
	files := openFiles(t, p, c, 2)
	if err := p.Remove(nameOf(0)); err != nil {
		t.Fatal(err)
	}
	if e, ok := errors.AsType[*kv.CorruptError](read(files[0])); !ok || e.File != nameOf(0) {
		t.Errorf("read of a missing file: %v", read(files[0]))
	}
	if _, err := c.Open(nameOf(0)); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Open of a missing file: %v", err)
	}
	create(t, p, 0)
	mustRead(t, files...)
}

func TestClosedFileIsNotReopened(t *testing.T) {
	p := newProcess()
	p.canTry = true
	for _, f := range openFiles(t, p, New(p, 1), 2) { // one evicted, one open
		if err := f.Close(); err != nil {
			t.Error(err)
		}
		if !errors.Is(read(f), fs.ErrClosed) || !errors.Is(f.Close(), fs.ErrClosed) || tryFill(f, make([]byte, 1)) {
			t.Errorf("%s is usable after Close", f.name)
		}
	}
	if p.opens != 2 || p.open != 0 {
		t.Errorf("%d opens, %d left open", p.opens, p.open)
	}
}

func TestCloseDoesNotReportErrorOfEviction(t *testing.T) {
	p := newProcess()
	failing := vfs.NewFault(p, func(o vfs.Op) error {
		if o.Kind == vfs.OpClose {
			return syscall.EIO
		}
		return nil
	})
	files := openFiles(t, p, New(failing, 1), 2)
	if evicted, open := files[0].Close(), files[1].Close(); evicted != nil || !errors.Is(open, syscall.EIO) {
		t.Errorf("Close of the evicted file: %v; of the open file: %v", evicted, open)
	}
}

func TestTryReadAtNeverOpens(t *testing.T) {
	for _, canTry := range []bool{true, false} {
		p := newProcess()
		p.canTry = canTry
		files, b := openFiles(t, p, New(p, 1), 2), make([]byte, 4)
		if tryFill(files[0], b) || tryFill(files[1], b) != canTry || p.opens != 2 {
			t.Errorf("underlying TryReadAt: %v; read %q with %d opens", canTry, b, p.opens)
		}
	}
}

func TestProcessRunsOutOfDescriptors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newProcess()
		p.limit = 40
		c := New(p, 0)
		files := openFiles(t, p, c, 100)
		mustRead(t, files...)
		if p.open != 30 || p.fail != 1 {
			t.Errorf("%d open after %d failures, want 30 after 1", p.open, p.fail)
		}

		p.limit = 0 // new files fail and leave descriptors for reads
		for range 5 {
			if _, err := c.Open(nameOf(0)); !errors.Is(err, syscall.EMFILE) {
				t.Errorf("Open: %v", err)
			}
		}
		if p.open < floor-1 {
			t.Errorf("failed opens left only %d descriptors", p.open)
		}
		err := read(files[0])
		if _, isCorrupt := errors.AsType[*kv.CorruptError](err); isCorrupt || !errors.Is(err, syscall.EMFILE) {
			t.Errorf("read without descriptors: %v", err)
		}

		p.limit = 1000
		time.Sleep(reduceFor)
		if mustRead(t, files...); p.open != len(files) {
			t.Errorf("%d files are open after the shortage", p.open)
		}
	})
}

// Another goroutine takes every descriptor that the cache closes.
func TestCacheKeepsItsFloor(t *testing.T) {
	p := newProcess()
	c := New(p, 64)
	files := openFiles(t, p, c, 100)
	p.limit = 0
	served := 0
	for range 3 {
		served = 0
		for _, f := range files {
			if read(f) == nil {
				served++
			}
		}
	}
	if p.open < floor-1 || served < floor-1 {
		t.Errorf("%d files are open and %d readable, want %d", p.open, served, floor-1)
	}
	p.limit = 1000
	mustRead(t, files...)
}

func TestEvictedFilesAreReadWithoutDescriptors(t *testing.T) {
	if !hasAddressSpace() {
		t.Skip("files are not mapped in a limited address space")
	}
	fsys, dir := &exhaustibleFS{FS: vfs.OS}, t.TempDir()
	c, before := New(fsys, 2), mappings.Load()
	var files []vfs.File
	for i := range 8 {
		name := filepath.Join(dir, nameOf(i))
		if err := os.WriteFile(name, bytes.Repeat([]byte{byte(i)}, 10_000), 0o600); err != nil {
			t.Fatal(err)
		}
		f, err := c.Open(name)
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, f)
	}
	fsys.isExhausted = true
	b := make([]byte, 100)
	for i, f := range files {
		if n, err := f.ReadAt(b, 9950); n != 50 || err != io.EOF || b[49] != byte(i) {
			t.Errorf("file %d: %d bytes, %v", i, n, err)
		}
	}
	if err := os.Truncate(filepath.Join(dir, nameOf(0)), 0); err != nil {
		t.Fatal(err)
	}
	if _, err := files[0].ReadAt(b, 0); !errors.Is(err, syscall.EIO) {
		t.Errorf("read of a truncated file: %v", err)
	}
	for _, f := range files {
		if err := f.Close(); err != nil {
			t.Error(err)
		}
	}
	if n := mappings.Load() - before; n != 0 {
		t.Errorf("%d mappings remain", n)
	}
}

type exhaustibleFS struct {
	vfs.FS
	isExhausted bool
}

func (s *exhaustibleFS) Open(name string) (vfs.File, error) {
	if s.isExhausted {
		return nil, syscall.EMFILE
	}
	return s.FS.Open(name)
}
