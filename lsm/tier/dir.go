package tier

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"kvd/lsm/vfs"
)

// Dir is a [Store] backed by a directory, typically on a large, slow disk or a network mount. Each
// object is a file with the object's name.
//
// Put writes to a temporary name that ends in .part and a number, and renames the file once it is
// durable. An object is therefore always complete under its final name. A temporary file left by a
// crash appears in List like any other object, so its owner can delete it.
type Dir struct {
	root    string
	putSlot chan struct{} // semaphore that admits one Put at a time
}

// partInfix separates an object's name from the random suffix of its temporary file.
const partInfix = ".part"

// OpenDir opens the store in dir, creating the directory if necessary. The directories and files
// that the store creates are accessible only to their owner.
func OpenDir(dir string) (*Dir, error) {
	root, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(filepath.Dir(root), 0o755); err != nil { // others may use the parents
		return nil, err
	}
	if err := os.MkdirAll(root, 0o700); err != nil {
		return nil, err
	}
	return &Dir{root, make(chan struct{}, 1)}, nil
}

func (d *Dir) String() string { return d.root }

// Put implements [Store].
func (d *Dir) Put(ctx context.Context, name string, r io.ReaderAt, size int64) error {
	to, err := d.path(name)
	if err != nil {
		return err
	}

	select {
	case d.putSlot <- struct{}{}: // concurrent writes would not be faster
		defer func() { <-d.putSlot }()
	case <-ctx.Done():
		return ctx.Err()
	}

	if err := os.MkdirAll(filepath.Dir(to), 0o700); err != nil {
		return d.translateError(err)
	}

	f, err := os.CreateTemp(filepath.Dir(to), filepath.Base(to)+partInfix)
	if err != nil {
		return d.translateError(err)
	}

	n, err := io.Copy(&writebackWriter{f: f}, &contextReader{ctx, io.NewSectionReader(r, 0, size)})
	if err == nil && n != size {
		err = fmt.Errorf("upload %s: read only %d of %d bytes from the source: %w",
			name, n, size, io.ErrUnexpectedEOF)
	}
	if err == nil {
		err = f.Sync()
		dropCache(f)
	}
	err = errors.Join(err, f.Close())
	if err == nil {
		err = vfs.OS.Rename(f.Name(), to)
	}

	if err != nil {
		_ = os.Remove(f.Name()) // on failure, the file appears in List for its owner to delete
		return d.translateError(err)
	}
	return d.translateError(d.syncDirs(filepath.Dir(to)))
}

// writebackWriter writes a file and starts writeback every writebackBytes, so that at most two such
// ranges are waiting for the disk. Leaving a whole object to the final sync would delay other small
// syncs on the same disk, such as those of a database's WAL.
type writebackWriter struct {
	f            *os.File
	off, started int64 // bytes written, and bytes whose writeback has started
}

const writebackBytes = 256 << 10

// Write implements io.Writer.
func (w *writebackWriter) Write(p []byte) (int, error) {
	n, err := w.f.Write(p)
	w.off += int64(n)
	if err != nil || w.off-w.started < writebackBytes {
		return n, err
	}

	// Start the writeback of the new range, and wait for that of the previous one.
	err = errors.Join(startWriteback(w.f, w.started, w.off-w.started),
		awaitWriteback(w.f, max(w.started-writebackBytes, 0), min(w.started, writebackBytes)))
	w.started = w.off
	return n, err
}

// contextReader is a reader that fails once its context is done.
type contextReader struct {
	ctx  context.Context
	from io.Reader
}

func (r *contextReader) Read(p []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.from.Read(p)
}

// syncDirs syncs dir and its ancestors, up to the parent of the root. The ancestors may be new, and
// the call that created them may not have synced them.
func (d *Dir) syncDirs(dir string) error {
	for {
		err := vfs.OS.SyncDir(dir)
		isOutside := dir == filepath.Dir(d.root)
		if isOutside && errors.Is(err, fs.ErrPermission) {
			return nil // an administrator has provided the root, in a parent with a mode like 0711
		}
		if err != nil || isOutside || dir == filepath.Dir(dir) {
			return err
		}
		dir = filepath.Dir(dir)
	}
}

// ReadAt implements [Store].
func (d *Dir) ReadAt(_ context.Context, name string, p []byte, off int64) error {
	if len(p) == 0 {
		return nil
	}

	at, err := d.path(name)
	if err != nil {
		return err
	}

	f, err := vfs.OS.Open(at) // unlike os.Open, it permits a concurrent Delete on Windows
	if err != nil {
		return d.translateError(err)
	}

	n, err := f.ReadAt(p, off)
	if n == len(p) {
		err = nil
	} else if errors.Is(err, io.EOF) {
		err = fmt.Errorf("%s ends before byte %d: %w", at, off+int64(len(p)), io.ErrUnexpectedEOF)
	}
	return errors.Join(d.translateError(err), f.Close())
}

// Size implements [Store].
func (d *Dir) Size(_ context.Context, name string) (int64, error) {
	at, err := d.path(name)
	if err != nil {
		return 0, err
	}
	info, err := os.Stat(at)
	if err != nil {
		return 0, d.translateError(err)
	}
	if !info.Mode().IsRegular() {
		return 0, fmt.Errorf("%s is not a file: %w", at, ErrNotFound)
	}
	return info.Size(), nil
}

// List implements [Store].
func (d *Dir) List(ctx context.Context, prefix string) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) { d.list(ctx, "", prefix, yield) }
}

// list recursively yields the objects in dir that match prefix. It reports whether the iteration
// should continue.
func (d *Dir) list(ctx context.Context, dir, prefix string, yield func(Object, error) bool) bool {
	if err := ctx.Err(); err != nil {
		yield(Object{}, err)
		return false
	}

	entries, err := os.ReadDir(filepath.Join(d.root, filepath.FromSlash(dir)))
	if err != nil {
		if dir != "" && errors.Is(err, fs.ErrNotExist) {
			return true // removed concurrently
		}
		yield(Object{}, d.translateError(err))
		return false
	}

	// Sort each directory with its trailing slash, so that objects are yielded in the order of
	// their full names.
	fullName := func(e fs.DirEntry) string {
		if e.IsDir() {
			return path.Join(dir, e.Name()) + "/"
		}
		return path.Join(dir, e.Name())
	}
	slices.SortFunc(entries, func(a, b fs.DirEntry) int {
		return cmp.Compare(fullName(a), fullName(b))
	})

	for _, e := range entries {
		name := fullName(e)
		if e.IsDir() {
			mayMatch := strings.HasPrefix(name, prefix) || strings.HasPrefix(prefix, name)
			if mayMatch && !d.list(ctx, strings.TrimSuffix(name, "/"), prefix, yield) {
				return false
			}
			continue
		}

		if !strings.HasPrefix(name, prefix) || !e.Type().IsRegular() {
			continue
		}

		info, err := e.Info()
		if errors.Is(err, fs.ErrNotExist) {
			continue // removed concurrently
		}
		if err != nil {
			yield(Object{}, d.translateError(err))
			return false
		}
		if !yield(Object{Name: name, Size: info.Size(), Written: info.ModTime()}, nil) {
			return false
		}
	}

	return true
}

// Delete implements [Store]. It refuses a directory or a symbolic link, which Put never writes.
func (d *Dir) Delete(_ context.Context, name string) error {
	at, err := d.path(name)
	if err != nil {
		return err
	}
	if err := d.translateError(vfs.RemoveFile(vfs.OS, at)); !errors.Is(err, ErrNotFound) {
		return err
	}
	return nil
}

// Close implements [Store].
func (d *Dir) Close() error { return nil }

// path returns the file of an object. It rejects a name that could lead outside the root.
func (d *Dir) path(name string) (string, error) {
	local, err := filepath.Localize(name)
	if err != nil || name == "." {
		return "", fmt.Errorf("invalid object name %q", name)
	}
	return filepath.Join(d.root, local), nil
}

// translateError maps file system errors to the errors of [Store]. A missing file is ErrNotFound
// only if the root exists. Otherwise the disk may be unmounted, which is ErrAway.
func (d *Dir) translateError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, fs.ErrNotExist):
		if _, rootErr := os.Stat(d.root); rootErr != nil {
			return fmt.Errorf("%w: %w", ErrAway, rootErr)
		}
		return fmt.Errorf("%w: %w", ErrNotFound, err)
	case errors.Is(err, syscall.ESTALE), errors.Is(err, syscall.ENOTCONN),
		errors.Is(err, syscall.ETIMEDOUT), errors.Is(err, syscall.EHOSTDOWN),
		errors.Is(err, syscall.EHOSTUNREACH):
		return fmt.Errorf("%w: %w", ErrAway, err)
	}
	return err
}
