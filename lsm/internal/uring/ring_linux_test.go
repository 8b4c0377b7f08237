package uring

import (
	"bytes"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

func TestStructuresHaveTheSizesOfTheKernel(t *testing.T) {
	got := [...]uintptr{unsafe.Sizeof(params{}), unsafe.Sizeof(submission{}), unsafe.Sizeof(completion{})}
	if want := [...]uintptr{120, 64, 16}; got != want {
		t.Errorf("the sizes are %v, want %v", got, want)
	}
}

func TestOnlyCompleteWritesAndIOErrorsAreFinal(t *testing.T) {
	for _, c := range []struct {
		result int32
		done   bool
		err    error
	}{{10, true, nil}, {9, false, nil}, {0, false, nil}, {-int32(unix.ECANCELED), false, nil},
		{-int32(unix.EIO), true, unix.EIO}, {-int32(unix.ENOSPC), true, unix.ENOSPC}} {
		if done, err := outcome(c.result, 10); done != c.done || err != c.err {
			t.Errorf("result %d gives %v, %v, want %v, %v", c.result, done, err, c.done, c.err)
		}
	}
}

// Several goroutines compete for the ring. Each write that is done must be in the file.
func TestConcurrentWrites(t *testing.T) {
	if _, err := open(); err != nil {
		t.Skip("io_uring is not available:", err)
	}
	name := filepath.Join(t.TempDir(), "file")
	f, err := os.Create(name)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	var wg sync.WaitGroup
	var written atomic.Int32
	for g := range 3 {
		wg.Go(func() {
			for i := g; i < 60; i += 3 {
				want, got := bytes.Repeat([]byte{byte(i + 1)}, 5000), make([]byte, 5000)
				done, err := TryWriteDurably(int(f.Fd()), want, int64(i)*5000)
				if !done {
					continue
				}
				written.Add(1)
				if _, readErr := f.ReadAt(got, int64(i)*5000); err != nil || !bytes.Equal(got, want) {
					t.Errorf("write %d is not in the file: %v, %v", i, err, readErr)
				}
			}
		})
	}
	if wg.Wait(); written.Load() < 3 {
		t.Errorf("only %d writes used the ring", written.Load())
	}
	readOnly, err := os.Open(name)
	if err != nil {
		t.Fatal(err)
	}
	defer readOnly.Close()
	if done, err := TryWriteDurably(int(readOnly.Fd()), []byte("x"), 0); !done || err != unix.EBADF {
		t.Errorf("a write to a read-only file returns %v, %v", done, err)
	}
}
