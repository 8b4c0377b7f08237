package lsm

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"kvd/lsm/vfs"
	"kvd/sstable"
)

// A data directory contains these files:
//
//	LOCK               locked by the process that has the database open
//	CURRENT            one line: the format, the name of the current manifest, and a checksum
//	MANIFEST-NNNNNN    the list of SSTables, as a log of edits
//	NNNNNN.wal         a WAL segment
//	NNNNNN.sst         an SSTable
//	NNNNNN.tail        the local part of a remote SSTable: filter, index, properties, footer
//	NNNNNN.stubs       the value stubs of a remote SSTable; see Tier.Stub
//	CURRENT.tmp        the next CURRENT while it is being written; removed by Open
//	NNNNNN.wal.tmp     a WAL segment that is being prepared; removed by Open
//	CURRENT.restoring  CURRENT, until a restore from a backup has written all other files
//	disk               the disk number, once DB.DiskNumber has been called
//
// The engine ignores files with other names and entries that are not regular files. All file
// numbers come from one counter and are never reused.
const (
	// RestoringName is the name that CURRENT has until a restore has written all other files.
	RestoringName = currentName + restoringSuffix

	lockName       = "LOCK"
	currentName    = "CURRENT"
	manifestPrefix = "MANIFEST-"
	tableSuffix    = ".sst"
	tailSuffix     = ".tail"
	stubsSuffix    = ".stubs"
	logSuffix      = ".wal"
	tempSuffix     = ".tmp"

	// restoringSuffix is that of a file which a restore has not finished.
	restoringSuffix = ".restoring"
)

// The first word of CURRENT is one of the formats; another one is unknown. They differ in who may
// read the database: versions without application ids refuse the second one, those without range
// tombstones the third, and those that know nothing of objects the fourth.
const (
	formatFamily      = "kvd-"
	formatName        = formatFamily + "1"
	formatApplication = formatFamily + "2"
	formatRanges      = formatFamily + "3"
	formatObjects     = formatFamily + "4"
)

var formats = []string{formatName, formatApplication, formatRanges, formatObjects}

func tableName(dir string, num uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%06d%s", num, tableSuffix))
}

func tailName(dir string, num uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%06d%s", num, tailSuffix))
}

func stubsName(dir string, num uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%06d%s", num, stubsSuffix))
}

// nameOf is the file that a database must have for a table.
func nameOf(dir string, m *sstable.Meta) string {
	if inTier(m) {
		return tailName(dir, m.Num)
	}
	return tableName(dir, m.Num)
}

func logName(dir string, num uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%06d%s", num, logSuffix))
}

func manifestName(dir string, num uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%s%06d", manifestPrefix, num))
}

// fileKind tells the files of a data directory apart.
type fileKind uint8

const (
	fileOther fileKind = iota
	fileTable
	fileTail
	fileStubs
	fileLog
	fileManifest
	fileTemp
)

// OwnsName reports whether base is a file name that the engine uses in a data directory.
func OwnsName(base string) bool {
	kind, _ := parseName(base)
	return kind != fileOther || base == lockName || base == currentName ||
		slices.Contains(reserveNames[:], base)
}

// parseName is the inverse of the names above; base has no directory.
func parseName(base string) (kind fileKind, num uint64) {
	if name, ok := strings.CutSuffix(base, tempSuffix); ok {
		kind, num = parseName(name)
		if kind == fileLog || name == currentName || name == RestoringName ||
			base == chunkFileName {
			return fileTemp, num
		}
		return fileOther, 0
	}
	digits := ""
	switch {
	case strings.HasPrefix(base, manifestPrefix):
		kind, digits = fileManifest, strings.TrimPrefix(base, manifestPrefix)
	case strings.HasSuffix(base, tableSuffix):
		kind, digits = fileTable, strings.TrimSuffix(base, tableSuffix)
	case strings.HasSuffix(base, tailSuffix):
		kind, digits = fileTail, strings.TrimSuffix(base, tailSuffix)
	case strings.HasSuffix(base, stubsSuffix):
		kind, digits = fileStubs, strings.TrimSuffix(base, stubsSuffix)
	case strings.HasSuffix(base, logSuffix):
		kind, digits = fileLog, strings.TrimSuffix(base, logSuffix)
	}
	num, err := strconv.ParseUint(digits, 10, 64)
	if err != nil || digits != fmt.Sprintf("%06d", num) {
		return fileOther, 0 // one file, one name
	}
	return kind, num
}

var crcTable = crc32.MakeTable(crc32.Castagnoli)

// currentText is what CURRENT says when that manifest is in force.
func currentText(manifest uint64, format string) string {
	line := fmt.Sprintf("%s %s", format, manifestName("", manifest))
	return fmt.Sprintf("%s %08x\n", line, crc32.Checksum([]byte(line), crcTable))
}

// replaceFile makes a small file that has this text, atomically and durably. After an error tried
// tells whether it may be there.
func replaceFile(names *directory, base, text string) (tried bool, err error) {
	fs, dir, mark := names.fs, names.dir, names.mark()
	temp := filepath.Join(dir, base+tempSuffix)
	// Not written over: a crash amid the rename below can have left the file under this name too.
	if err := vfs.RemoveFile(fs, temp); err != nil && !errors.Is(err, os.ErrNotExist) {
		return false, err
	}
	f, err := fs.Create(temp)
	if err != nil {
		return false, err
	}
	_, err = f.WriteAt([]byte(text), 0)
	if err == nil {
		err = f.Sync()
	}
	if closeErr := f.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		_ = fs.Remove(temp) // a checkpoint that is tried again must find its directory empty
		return false, err
	}
	err = fs.Rename(temp, filepath.Join(dir, base))
	if err == nil {
		err = names.sync(mark)
	}
	return true, err
}

// dataAmong returns the first of names that only a database has, "" if there is none. A manifest
// may be what a crash left of the making of one.
func dataAmong(names []string) string {
	for _, base := range names {
		kind, _ := parseName(base)
		if kind == fileTable || kind == fileTail || kind == fileLog {
			return base
		}
	}
	return ""
}

// foreignManifest returns the name of a manifest that another program has made in a directory
// without CURRENT, "" if there is none: stores of the same family have files of that name. One that
// does not verify, with nothing but files of the engine beside it, is what a crash left of the
// making of a database.
func foreignManifest(fsys vfs.FS, dir string) string {
	names, err := fsys.List(dir)
	isForeign := func(base string) bool { return !OwnsName(base) && base != diskName }
	if err != nil || !slices.ContainsFunc(names, isForeign) {
		return ""
	}
	for _, base := range names {
		if kind, num := parseName(base); kind == fileManifest {
			if _, err := readApplicationID(fsys, dir, num); err != nil {
				return filepath.Join(dir, base)
			}
		}
	}
	return ""
}

// missingCurrent is the damage of a directory that has data but no CURRENT.
func missingCurrent(dir, data string) error {
	name := filepath.Join(dir, currentName)
	return corruptAt(name, -1, fmt.Sprintf("the file is missing, but the directory contains %s",
		data))
}

// errFamily says that CURRENT, whatever it is, was not written by any version of this.
var errFamily = fmt.Errorf("%w: not a kvd database", ErrFormat)

// readCurrent returns the number of the manifest in force.
func readCurrent(fsys vfs.FS, dir string) (manifest uint64, err error) {
	name := filepath.Join(dir, currentName)
	line, err := readSmall(fsys, name)
	if errors.Is(err, fs.ErrNotExist) {
		switch _, restoring := fsys.Size(filepath.Join(dir, RestoringName)); {
		case restoring == nil:
			return 0, fmt.Errorf("%w: %s", ErrRestoring, dir)
		case !errors.Is(restoring, fs.ErrNotExist):
			return 0, restoring
		}
	}
	if err != nil {
		return 0, err
	}
	return parseCurrent(name, line)
}

// readRestoring is readCurrent for a directory that is being restored.
func readRestoring(fsys vfs.FS, dir string) (manifest uint64, err error) {
	name := filepath.Join(dir, RestoringName)
	line, err := readSmall(fsys, name)
	if err != nil {
		return 0, err
	}
	return parseCurrent(name, line)
}

// parseCurrent returns the number of the manifest that CURRENT names.
func parseCurrent(name, line string) (manifest uint64, err error) {
	if !strings.HasPrefix(line, formatFamily) {
		return 0, fmt.Errorf("%w: %s", errFamily, name)
	}
	fields := strings.Fields(line)
	if len(fields) != 3 || line != strings.Join(fields, " ")+"\n" {
		return 0, &CorruptError{File: name, Reason: "expected one line with three fields"}
	}
	sum := fmt.Sprintf("%08x", crc32.Checksum([]byte(fields[0]+" "+fields[1]), crcTable))
	if sum != fields[2] {
		return 0, &CorruptError{File: name, Reason: "checksum mismatch"}
	}
	if !slices.Contains(formats, fields[0]) {
		return 0, fmt.Errorf("%w: %s has format %q, but this version supports %q",
			ErrFormat, name, fields[0], formats)
	}
	kind, num := parseName(fields[1])
	if kind != fileManifest {
		return 0, &CorruptError{File: name, Reason: "the file does not name a manifest"}
	}
	return num, nil
}

func readSmall(fs vfs.FS, name string) (string, error) {
	f, err := fs.Open(name)
	if err != nil {
		return "", err
	}
	defer f.Close()
	buf := make([]byte, 256)
	n, err := f.ReadAt(buf, 0)
	if err != nil && err != io.EOF {
		return "", err
	}
	return string(buf[:n]), nil
}
