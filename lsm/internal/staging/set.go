// Package staging prepares external tables for ingestion. It validates the caller's files, links or
// copies them into the data directory, stamps them with their file and sequence numbers, and
// chooses their levels. It restores the caller's files if the ingestion fails. Nothing that it does
// is visible in the database until package lsm records the tables in the manifest. Afterward,
// [Bypass] keeps compactions from rewriting them needlessly.
package staging

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"sync"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// ErrOverlap means that the key ranges of two tables of one ingestion overlap.
var ErrOverlap = errors.New("tables overlap")

// Set is the tables of one ingestion. It is not safe for concurrent use. Its steps are:
//
//  1. Open locks and checks the caller's files. Alternatively, Build writes new tables directly in
//     the data directory.
//  2. Bring links or copies the caller's files into the data directory.
//  3. AddOverlay, which is optional, adds the overlay: a table made from a batch, which is ingested
//     atomically with the others and is newer than they are.
//  4. Detach removes the caller's names of the linked files.
//  5. Stamp writes the file number and the sequence number into the footer of each table.
//  6. Consume ends a successful ingestion, and Restore a failed one. One of them must be called.
//
// Detach precedes Stamp so that a stamped table has no name outside the data directory, even after
// a crash. Rewriting the file through such a name would destroy committed data.
type Set struct {
	Outside vfs.FS        // resolves the caller's paths
	FS      vfs.FS        // bound to Dir
	Dir     string        // the data directory
	NewNum  func() uint64 // allocates a file number; the caller removes unused files
	// Admit returns an error if the disk has no space for a copy of the given size.
	Admit func(bytes int64) error
	// Interrupted returns an error once the ingestion must stop. Consume and Restore ignore it.
	Interrupted func() error

	files   []*file     // the caller's tables, in key order after Open
	overlay *file       // nil if there is none
	newFile fs.FileInfo // the owner and mode of a new file in Dir; nil until it is needed
	readers []*file     // files that Get has opened, oldest first
}

// maxOpen bounds the descriptors of a Set, whatever the number of tables. The first maxOpen files
// of the caller stay open and locked, which takes two descriptors each. The others are open and
// locked only while they are read. Get keeps at most maxOpen readers open.
const maxOpen = 8

// file is one table of a Set.
type file struct {
	source source // zero for the overlay
	table  *sstable.External
	meta   sstable.Meta // as built
	num    uint64

	isHeld   bool // source stays open
	built    bool // a Writer has created it in the data directory; source has only a path
	linked   bool // the file in the data directory is the caller's file
	detached bool // the caller's name has been removed
	chmodded bool // the mode of the caller's file may have been changed
	stamped  bool // the footer may have been overwritten
	// spare is the number of a second link to the caller's file, or 0. Restore needs it, because a
	// failed manifest edit deletes the tables that it would have added.
	spare uint64

	opened vfs.File // set while reader is open
	reader *sstable.Reader
}

// Bytes returns the total size of the caller's tables.
func (s *Set) Bytes() (n uint64) {
	for _, f := range s.files {
		n += f.meta.Bytes
	}
	return n
}

// Open locks the files at paths and checks that they are external tables with disjoint key ranges.
func (s *Set) Open(paths []string) error {
	for i, path := range paths {
		if err := s.Interrupted(); err != nil {
			return err
		}
		f := &file{source: source{fs: s.Outside, path: path}, isHeld: i < maxOpen}
		s.files = append(s.files, f)
		table, err := f.source.open()
		if err != nil {
			return fileError(err, path)
		}
		f.table = table
		f.meta = table.Meta()
		f.closeUnlessHeld()
	}

	slices.SortFunc(s.files, func(a, b *file) int {
		return bytes.Compare(a.meta.Smallest.User, b.meta.Smallest.User)
	})
	for i := 1; i < len(s.files); i++ {
		a, b := s.files[i-1], s.files[i]
		if a.source.path == b.source.path {
			return fmt.Errorf("%s: listed twice: %w", a.source.path, vfs.ErrLocked)
		}
		if bytes.Compare(a.meta.Largest.User, b.meta.Smallest.User) >= 0 {
			return fmt.Errorf("%w: %s ends at %.100q, but %s starts at %.100q", ErrOverlap,
				a.source.path, a.meta.Largest.User, b.source.path, b.meta.Smallest.User)
		}
	}
	return nil
}

// closeUnlessHeld closes the caller's file, unless it is one of those that stay open.
func (f *file) closeUnlessHeld() {
	if !f.isHeld {
		f.source.close()
	}
}

// withSource runs call with a handle of the caller's file. If the file has been closed, withSource
// opens it through its spare link (see file.spare), which must exist.
func (s *Set) withSource(f *file, call func(vfs.File) error) error {
	if f.source.handle != nil {
		return call(f.source.handle)
	}
	handle, err := s.FS.OpenReadWrite(datadir.TableName(s.Dir, f.spare))
	if err != nil {
		return err
	}
	return errors.Join(call(handle), handle.Close())
}

func (s *Set) chmod(f *file, mode fs.FileMode) error {
	return s.withSource(f, func(h vfs.File) error { return unwrap(h).(ownedFile).Chmod(mode) })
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
func (s *Set) Bring(verify bool) error {
	for _, f := range s.files {
		if err := s.Interrupted(); err != nil {
			return err
		}

		f.num = s.NewNum()
		err := f.source.reopen()
		if err == nil {
			err = s.link(f)
		}
		if err == nil && !f.linked {
			err = s.copy(f, f.source.handle)
		}

		// A failed sync can drop unsynced data, so a linked file is synced before it is changed. A
		// later failure can then lose only the stamp, which Restore overwrites anyway.
		if err == nil && f.linked {
			if err := f.source.handle.Sync(); err != nil {
				return fmt.Errorf("%s must be built again: %w", f.source.path, err)
			}
		}

		f.closeUnlessHeld()
		if err == nil && verify {
			err = s.openReader(f)
			if err == nil {
				err = f.reader.VerifyChecksums()
			}
			f.closeReader()
		}

		if err != nil {
			return fileError(err, f.source.path)
		}
	}

	return nil
}

// link links the caller's file into the data directory if it can become a file of the database: it
// is writable, has no other name, and has the user and group that a new file would have.
func (s *Set) link(f *file) error {
	src := &f.source
	if !src.writable || src.inode.Links > 1 || !src.isAtPath() {
		return nil
	}

	if src.info != nil { // the file system has owners and modes
		if err := s.probe(s.name(f)); err != nil {
			return err
		}
		if s.newFile == nil || !sameOwner(src.info, s.newFile) {
			return nil
		}
	}

	err := vfs.Link(s.Outside, src.path, s.FS, s.name(f))
	f.linked = err == nil

	// If the file system refuses the link, Bring copies the file instead.
	if datadir.IsRefused(err) {
		return nil
	}
	return err
}

// probe sets s.newFile by creating and removing the file name. The result depends on the umask, the
// directory, the mount options and the operating system, so it cannot be computed reliably.
func (s *Set) probe(name string) error {
	if s.newFile != nil {
		return nil
	}
	out, err := s.FS.Create(name)
	if err != nil {
		return err
	}
	if owned, ok := unwrap(out).(ownedFile); ok {
		s.newFile, err = owned.Stat()
	}
	return errors.Join(err, out.Close(), s.FS.Remove(name))
}

func (s *Set) name(f *file) string { return datadir.TableName(s.Dir, f.num) }

// interruptible is a file whose reads fail once the Set is interrupted. A table may have any size,
// so a check between tables would not suffice.
type interruptible struct {
	file vfs.File
	set  *Set
}

func (r interruptible) ReadAt(p []byte, off int64) (int, error) {
	if err := r.set.Interrupted(); err != nil {
		return 0, err
	}
	return r.file.ReadAt(p, off)
}

// copy copies the caller's file into the data directory. Stamp syncs the copy.
func (s *Set) copy(f *file, handle vfs.File) error {
	if err := s.Admit(int64(f.meta.Bytes)); err != nil {
		return err
	}
	out, err := s.FS.Create(s.name(f))
	if err != nil {
		return err
	}
	from := io.NewSectionReader(interruptible{handle, s}, 0, int64(f.meta.Bytes))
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
	id := sstable.ID{UID: f.meta.UID}
	f.reader, err = sstable.NewReader(interruptible{in, s}, int64(f.meta.Bytes), id, nil)
	if err != nil {
		_ = in.Close() // report the first error
		return err
	}
	f.opened = in
	return nil
}

func (f *file) closeReader() {
	if f.reader != nil {
		_ = f.reader.Close() // opened only for reading
		_ = f.opened.Close()
		f.reader = nil
		f.opened = nil
	}
}

// Detach durably removes the caller's names of the linked tables, and gives these tables the mode
// of a new file. It must precede Stamp. The caller syncs the data directory.
func (s *Set) Detach() error {
	for _, f := range s.files {
		if !f.linked {
			continue
		}
		if err := s.detach(f); err != nil {
			return fileError(err, f.source.path)
		}
	}
	return s.syncDetached()
}

// detach detaches one linked table. If the database cannot become its only owner, detach replaces
// the link with a copy.
func (s *Set) detach(f *file) error {
	src := &f.source
	f.spare = s.NewNum()
	if err := s.FS.Link(s.name(f), datadir.TableName(s.Dir, f.spare)); err != nil {
		return err
	}

	f.detached = src.isAtPath() && s.Outside.Remove(src.path) == nil
	inode, err := vfs.StatInode(s.FS, s.name(f))
	if err != nil {
		return err
	}

	// The two expected links are the table's name and its spare link.
	isUsable := f.detached && inode.Links <= 2 // otherwise an outside name may remain
	if isUsable && src.info != nil && src.info.Mode() != s.newFile.Mode() {
		err = s.chmod(f, s.newFile.Mode())
		isUsable = !datadir.IsRefused(err)
		f.chmodded = isUsable
	}

	if isUsable {
		return err
	}

	f.closeReader()
	if err := s.FS.Remove(s.name(f)); err != nil {
		return err
	}
	f.linked = false
	return s.withSource(f, func(h vfs.File) error { return s.copy(f, h) })
}

// syncDetached syncs the directories of the detached files.
func (s *Set) syncDetached() error {
	var errs []error
	synced := make(map[string]bool)
	for _, f := range s.files {
		if dir := filepath.Dir(f.source.path); f.detached && !synced[dir] {
			synced[dir] = true
			errs = append(errs, s.Outside.SyncDir(dir))
		}
	}
	return errors.Join(errs...)
}

// Spares returns the numbers of the files in the data directory that only Restore needs.
func (s *Set) Spares() (nums []uint64) {
	for _, f := range s.files {
		if f.spare != 0 {
			nums = append(nums, f.spare)
		}
	}
	return nums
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
	for i := 0; i < len(all); i += concurrentSyncs {
		group := all[i:min(i+concurrentSyncs, len(all))]
		if err := s.stampGroup(group, first+sstable.Seq(i), metas[i:]); err != nil {
			return nil, err
		}
		if err := s.Interrupted(); err != nil {
			return nil, err
		}
	}
	return metas, nil
}

// concurrentSyncs is the number of tables that Stamp syncs at once. The caller may be blocking
// writers meanwhile.
const concurrentSyncs = 16

// stampGroup stamps files, stores their metadata in metas, and syncs them concurrently.
func (s *Set) stampGroup(files []*file, first sstable.Seq, metas []*sstable.Meta) error {
	var syncs sync.WaitGroup
	errs := make([]error, len(files))
	for i, f := range files {
		f.closeReader()
		out, err := s.FS.OpenReadWrite(s.name(f))
		if err != nil {
			errs[i] = err
			break
		}

		f.stamped = true
		m, err := f.table.Stamp(out, f.num, first+sstable.Seq(i))
		if err != nil {
			errs[i] = errors.Join(err, out.Close())
			break
		}
		metas[i] = &m
		syncs.Go(func() { errs[i] = errors.Join(out.Sync(), out.Close()) })
	}
	syncs.Wait()
	return errors.Join(errs...)
}

// Consume ends a successful ingestion. It removes the caller's files that were copied; Detach has
// removed the names of the linked ones. A file that remains after an error or a crash shares
// nothing with the database.
func (s *Set) Consume() error {
	defer s.release()
	var errs []error
	for _, f := range s.files {
		// From here on, detached marks only the names whose removal is not durable yet.
		f.detached = !f.built && !f.detached && f.source.isAtPath()
		if f.detached {
			errs = append(errs, s.Outside.Remove(f.source.path))
		}
	}
	return errors.Join(append(errs, s.syncDetached())...)
}

// Restore gives the caller's files their original contents, modes and names. It never replaces a
// file. No manifest may list the tables, and the spare links must still exist.
func (s *Set) Restore() error {
	defer s.release()
	errs := make([]error, len(s.files))
	for i, f := range s.files {
		if f.detached {
			errs[i] = s.restore(f)
		}
	}

	syncErr := s.syncDetached() // if it fails, any of the restored names may be lost
	for i, f := range s.files {
		if err := cmp.Or(errs[i], syncErr); err != nil && f.detached {
			errs[i] = fmt.Errorf("%s must be built again: %w", f.source.path, err)
		}
	}
	return errors.Join(errs...)
}

// restore undoes the stamp and the change of mode of one detached file, and links it under its
// original name again.
func (s *Set) restore(f *file) error {
	src := &f.source
	if f.linked && f.stamped {
		unstamp := func(h vfs.File) error { return errors.Join(f.table.Unstamp(h), h.Sync()) }
		if err := s.withSource(f, unstamp); err != nil {
			return err
		}
	}
	if f.chmodded {
		if err := s.chmod(f, src.info.Mode()); err != nil {
			return err
		}
	}
	return vfs.Link(s.FS, datadir.TableName(s.Dir, f.spare), s.Outside, src.path)
}

// release closes and unlocks all files.
func (s *Set) release() {
	for _, f := range s.files {
		f.closeReader()
		f.source.close()
	}
}
