// Package staging prepares external tables for ingestion. It validates the caller's files, links or
// copies them into the data directory, stamps them with their file and sequence numbers, and
// chooses their levels. It restores the caller's files if the ingestion fails. Nothing that it does
// is visible in the database until package lsm records the tables in the manifest.
package staging

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// ErrOverlap means that the key ranges of two tables of one ingestion overlap.
var ErrOverlap = errors.New("tables overlap")

// Set is the tables of one ingestion. It must be ended with Consume or Restore. A Set is not safe
// for concurrent use.
type Set struct {
	Outside vfs.FS        // resolves the caller's paths
	FS      vfs.FS        // bound to Dir
	Dir     string        // the data directory
	NewNum  func() uint64 // allocates a file number; the caller removes unused files

	files   []*file // the caller's tables, in key order after Open
	overlay *file   // nil if there is none
}

// file is one table of a Set.
type file struct {
	source string    // the caller's path; empty for the overlay
	lock   io.Closer // on source, so that no other ingestion stamps the same file
	table  *sstable.External
	meta   sstable.Meta // as built
	num    uint64

	linked  bool // the file in the data directory is the caller's file
	stamped bool // its footer may have been overwritten

	opened vfs.File // set while reader is open
	reader *sstable.Reader
}

// Open locks the files at paths and checks that they are external tables with disjoint key ranges.
func (s *Set) Open(paths []string) error {
	for _, path := range paths {
		f := &file{source: path}
		s.files = append(s.files, f)
		if err := f.inspect(s.Outside); err != nil {
			return fileError(err, path)
		}
	}
	slices.SortFunc(s.files, func(a, b *file) int {
		return bytes.Compare(a.meta.Smallest.User, b.meta.Smallest.User)
	})
	for i := 1; i < len(s.files); i++ {
		a, b := s.files[i-1], s.files[i]
		if bytes.Compare(a.meta.Largest.User, b.meta.Smallest.User) >= 0 {
			return fmt.Errorf("%w: %s ends at %.100q, but %s starts at %.100q", ErrOverlap,
				a.source, a.meta.Largest.User, b.source, b.meta.Smallest.User)
		}
	}
	return nil
}

func (f *file) inspect(fsys vfs.FS) error {
	if fsys == vfs.OS { // a hard link to a symbolic link would not contain the data
		if info, err := os.Lstat(f.source); err == nil && !info.Mode().IsRegular() {
			return errors.New("not a regular file")
		}
	}
	in, size, err := datadir.OpenSized(fsys, f.source) // first, because Lock creates missing files
	if err != nil {
		return err
	}
	defer in.Close()
	lock, err := fsys.Lock(f.source)
	if errors.Is(err, vfs.ErrLocked) {
		return fmt.Errorf("listed twice, or in use by another ingestion: %w", vfs.ErrLocked)
	}
	if err != nil {
		return err
	}
	f.lock = lock
	if f.table, err = sstable.ReadExternal(in, size); err == nil {
		f.meta = f.table.Meta()
	}
	return err
}

// fileError adds path to err, and converts corruption to a *kv.CorruptError.
func fileError(err error, path string) error {
	if _, ok := errors.AsType[*sstable.CorruptError](err); ok {
		return datadir.WithFile(err, path)
	}
	return fmt.Errorf("%s: %w", path, err)
}

// Bring links or copies the tables into the data directory. If verify is set, it checks the
// checksums of all their blocks. The caller syncs the directory.
func (s *Set) Bring(ctx context.Context, verify bool) error {
	for _, f := range s.files {
		if err := ctx.Err(); err != nil {
			return err
		}
		f.num = s.NewNum()
		err := vfs.Link(s.Outside, f.source, s.FS, s.name(f))
		if f.linked = err == nil; cannotLink(err) {
			err = s.copy(f)
		}
		if err == nil && verify {
			if err = s.openReader(f); err == nil {
				err = f.reader.VerifyChecksums()
			}
			f.closeReader()
		}
		if err != nil {
			return fileError(err, f.source)
		}
	}
	return nil
}

// cannotLink reports whether a link failed because the file systems differ or lack hard links.
func cannotLink(err error) bool {
	return errors.Is(err, syscall.EXDEV) || errors.Is(err, syscall.EPERM) ||
		errors.Is(err, syscall.EMLINK) || errors.Is(err, errors.ErrUnsupported)
}

func (s *Set) name(f *file) string { return datadir.TableName(s.Dir, f.num) }

// copy copies the caller's file into the data directory. Stamp syncs the copy.
func (s *Set) copy(f *file) error {
	in, err := s.Outside.Open(f.source)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := s.FS.Create(s.name(f))
	if err != nil {
		return err
	}
	from := io.NewSectionReader(in, 0, int64(f.meta.Bytes))
	_, err = io.CopyBuffer(io.NewOffsetWriter(out, 0), from, make([]byte, 256<<10))
	return errors.Join(err, out.Close())
}

// openReader opens the table in the data directory, which must not be stamped yet.
func (s *Set) openReader(f *file) error {
	if f.reader != nil {
		return nil
	}
	in, err := s.FS.Open(s.name(f))
	if err != nil {
		return err
	}
	f.reader, err = sstable.NewReader(in, int64(f.meta.Bytes), sstable.ID{UID: f.meta.UID}, nil)
	if err != nil {
		_ = in.Close() // report the first error
		return err
	}
	f.opened = in
	return nil
}

func (f *file) closeReader() {
	if f.reader != nil {
		_, _ = f.reader.Close(), f.opened.Close() // opened only for reading
		f.reader, f.opened = nil, nil
	}
}

// Stamp durably gives the tables consecutive sequence numbers from first, the overlay last, and
// returns their metadata in that order. It may be repeated with another number.
//
// Tables do not share a number, because level 0 is ordered by sequence number: a compaction that
// merged only one of two such tables with older ones could place older versions above the other.
func (s *Set) Stamp(first sstable.Seq) ([]*sstable.Meta, error) {
	all := s.files
	if s.overlay != nil {
		all = append(slices.Clip(all), s.overlay)
	}
	metas := make([]*sstable.Meta, len(all))
	for i, f := range all {
		f.closeReader()
		err := update(s.FS, s.name(f), func(out vfs.File) error {
			f.stamped = true
			m, err := f.table.Stamp(out, f.num, first+sstable.Seq(i))
			metas[i] = &m
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return metas, nil
}

// update changes an existing file and syncs it.
func update(fsys vfs.FS, name string, change func(vfs.File) error) error {
	out, err := fsys.OpenReadWrite(name)
	if err != nil {
		return err
	}
	if err = change(out); err == nil {
		err = out.Sync()
	}
	return errors.Join(err, out.Close())
}

// Consume removes the caller's names of the tables, which now belong to the database. A name that
// remains after an error or a crash is harmless: a stamped file cannot be ingested again.
func (s *Set) Consume() error {
	defer s.release()
	var errs []error
	dirs := make(map[string]bool)
	for _, f := range s.files {
		errs = append(errs, s.Outside.Remove(f.source))
		dirs[filepath.Dir(f.source)] = true
	}
	for dir := range dirs {
		errs = append(errs, s.Outside.SyncDir(dir))
	}
	return errors.Join(errs...)
}

// Restore returns the caller's files to their original contents. No manifest may list the tables.
func (s *Set) Restore() error {
	defer s.release()
	var errs []error
	for _, f := range s.files {
		if !f.linked || !f.stamped {
			continue
		}
		err := update(s.Outside, f.source, func(out vfs.File) error { return f.table.Unstamp(out) })
		if err != nil {
			errs = append(errs, fmt.Errorf("%s may have to be built again: %w", f.source, err))
		}
	}
	return errors.Join(errs...)
}

func (s *Set) release() {
	for _, f := range s.files {
		f.closeReader()
		if f.lock != nil {
			_ = f.lock.Close() // nothing was written through it
		}
	}
}
