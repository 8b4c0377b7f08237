package vfs

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// TryReadAt may fail at any time, but if it succeeds it has filled the buffer correctly.
func TestTryReadAtFillsTheBufferOrFails(t *testing.T) {
	name := filepath.Join(t.TempDir(), "file")
	data := make([]byte, 64<<10)
	for i := range data {
		data[i] = byte(i ^ i>>8)
	}
	if err := os.WriteFile(name, data, 0o644); err != nil {
		t.Fatal(err)
	}
	file, err := OS.Open(name)
	if err != nil {
		t.Fatal(err)
	}
	f, p := file.(*osFile), make([]byte, 5000)
	try := func(off int64) bool { filled, _ := f.TryReadAt(p, off); return filled }
	if try(int64(len(data)-100)) || try(1<<32) {
		t.Error("a read beyond the end of the file succeeded")
	}
	_ = f.Sync()
	_ = f.control("fadvise", func(fd int) error { return unix.Fadvise(fd, 0, 0, unix.FADV_DONTNEED) })
	filled := 0
	for off := 0; off+len(p) < len(data); off += 3001 {
		for range 2 { // before and after ReadAt has cached the pages
			if clear(p); try(int64(off)) {
				if filled++; !bytes.Equal(p, data[off:off+len(p)]) {
					t.Fatalf("wrong bytes at offset %d", off)
				}
			}
			if _, err := f.ReadAt(p, int64(off)); err != nil {
				t.Fatal(err)
			}
		}
	}
	if n := testing.AllocsPerRun(1000, func() { f.TryReadAt(p, 0) }); n > 0 { // rounds down under -race
		t.Errorf("%v allocations", n)
	}
	f.lacksNowait.Store(true)
	if try(0) {
		t.Error("a read without RWF_NOWAIT claims to have filled the buffer")
	}
	f.lacksNowait.Store(false)
	if err := f.Close(); err != nil || try(0) {
		t.Errorf("Close returned %v, or a read of the closed file succeeded", err)
	}
	if filled == 0 {
		t.Skip("this file system does not support RWF_NOWAIT")
	}
}

// The advice for a large range is slow even if it is cached, which must not pass for a miss forever.
func TestCachedReadsEndTheExpectationOfMisses(t *testing.T) {
	name, p := filepath.Join(t.TempDir(), "file"), make([]byte, 4<<20)
	if err := os.WriteFile(name, p, 0o644); err != nil {
		t.Fatal(err)
	}
	file, err := OS.Open(name)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	f := file.(*osFile)
	for range 20 { // a machine that is short of memory may evict the pages
		if _, err := f.ReadAt(p, 0); err != nil {
			t.Fatal(err)
		}
		if filled, _ := f.TryReadAt(p, 0); !filled && f.expectedMisses.Load() == 0 {
			t.Skip("this file system does not support RWF_NOWAIT")
		}
		f.expectedMisses.Store(maxExpectedMisses)
		for range maxExpectedMisses {
			f.TryReadAt(p, 0)
		}
		if f.expectedMisses.Swap(0) == 0 {
			return
		}
	}
	t.Error("reads of a cached file are still expected to miss")
}
