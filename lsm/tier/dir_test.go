package tier

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"
)

// Dir writes one object at a time, because concurrent writes only delay each other and other users of the disk. A
// waiting Put returns when its context is done.
func TestDirWritesOneAtATime(t *testing.T) {
	d, err := OpenDir(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	read, goOn := make(chan struct{}), make(chan struct{})
	first := make(chan error, 1)
	go func() {
		first <- d.Put(t.Context(), "a", readerAt(func(p []byte, off int64) (int, error) {
			close(read)
			<-goOn
			return len(p), io.EOF
		}), 1)
	}()
	<-read
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	err = d.Put(ctx, "b", readerAt(func([]byte, int64) (int, error) {
		t.Error("two objects are written at a time")
		return 0, io.EOF
	}), 1)
	if !errors.Is(err, context.Canceled) {
		t.Errorf("waiting for the turn: %v", err)
	}
	close(goOn)
	if err := <-first; err != nil {
		t.Error(err)
	}
	if err := d.Put(t.Context(), "b", bytes.NewReader([]byte("b")), 1); err != nil {
		t.Error(err)
	}
}

type readerAt func(p []byte, off int64) (int, error)

func (f readerAt) ReadAt(p []byte, off int64) (int, error) { return f(p, off) }

// Delete must fail if the root directory is missing, or the caller would forget an object that still exists.
func TestDirDeleteWithoutTheDirectory(t *testing.T) {
	root := filepath.Join(t.TempDir(), "store")
	d, err := OpenDir(root)
	if err := errors.Join(err, os.Remove(root)); err != nil {
		t.Fatal(err)
	}
	if err := d.Delete(t.Context(), "name"); !errors.Is(err, ErrAway) {
		t.Error(err)
	}
}
