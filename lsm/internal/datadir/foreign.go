package datadir

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"

	"kvd/lsm/vfs"
	"kvd/sstable"
	"kvd/wal"
)

// This file keeps the engine away from other programs' files. A name proves little, because other
// stores also have files such as 000007.sst and MANIFEST-000001, and people number theirs by date.

// ErrNotOwn means that the engine does not recognize a file. That is also so if a power loss has
// corrupted the beginning of an unfinished file. Keeping such a file only wastes its space.
var ErrNotOwn = errors.New("kvd does not recognize its contents, and does not need it; move it " +
	"out of the data directory")

// checkOwn fails unless the contents of a file show that the engine has written it, completely or
// in part. A file with nothing but zeros counts as one that it had just created.
func checkOwn(fsys vfs.FS, name string) error {
	f, size, err := OpenSized(fsys, name)
	if err != nil {
		return err
	}
	defer f.Close()

	head := make([]byte, min(size, wal.HeaderBytes))
	if _, err := io.ReadFull(io.NewSectionReader(f, 0, size), head); err != nil {
		return err
	}
	if wal.HasMagic(head) || bytes.HasPrefix(head, []byte(FormatFamily)) {
		return nil
	}

	isTable, err := sstable.Recognize(f, size)
	if err != nil || isTable {
		return err
	}
	return checkZeros(io.NewSectionReader(f, 0, size))
}

// checkZeros fails with ErrNotOwn unless r has only zeros. Its beginning would not do, because disk
// images also begin with zeros.
func checkZeros(r io.Reader) error {
	buf := make([]byte, 64<<10)
	for {
		n, err := r.Read(buf)
		if bytes.Count(buf[:n], []byte{0}) != n {
			return ErrNotOwn
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// CheckNew checks a directory without CURRENT, in which a database is about to be created. It fails
// with ErrForeign if the directory holds another kind of store, or another program's file that the
// database would overwrite.
func CheckNew(fsys vfs.FS, dir string) error {
	names, err := fsys.List(dir)
	if err != nil {
		return nil // it does not exist yet, or the next step reports the error
	}

	for _, base := range suspects(names) {
		name := filepath.Join(dir, base)
		err := checkOwn(fsys, name)
		if errors.Is(err, ErrNotOwn) {
			return fmt.Errorf("%w: %s belongs to another program; move it, or choose another "+
				"directory", ErrForeign, name)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("check %s: %w", name, err)
		}
	}
	return nil
}

// suspects returns those of names whose contents CheckNew must examine.
func suspects(names []string) (bases []string) {
	isManifest := func(base string) bool {
		kind, _ := ParseName(base)
		return kind == FileManifest
	}
	hasManifest := slices.ContainsFunc(names, isManifest)
	hasOthers := slices.ContainsFunc(names, func(base string) bool {
		return !OwnsName(base) && base != DiskName
	})
	hasLostCurrent := FirstDataFile(names) != "" // Open then reports that, and creates nothing

	for _, base := range names {
		isSuspect := false
		switch base {
		case CacheFileName:
			isSuspect = true
		case BallastName, ReserveNames[0], ReserveNames[1], DiskName + TempSuffix:
			isSuspect = !hasLostCurrent
		case CurrentName + TempSuffix:
			// After the first manifest, a power loss may have left garbage in this file.
			isSuspect = !hasLostCurrent && !hasManifest
		default:
			// That also holds for the manifest itself, unless other files suggest another store.
			isSuspect = isManifest(base) && hasOthers
		}
		if isSuspect {
			bases = append(bases, base)
		}
	}
	return bases
}
