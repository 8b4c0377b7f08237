package datadir

import (
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"math"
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
//	disk               the disk number, once Hooks.DiskNumber has been called
//	reserve-ballast    space that is released when the disk is full; see package disk
//	reserve-0, -1      a small record that can be overwritten on a full disk; see ReserveNames
//	objects.tmp        the cache of remote SSTables; unlinked as soon as it is open
//
// The engine ignores files with other names and entries that are not regular files; see also
// foreign.go. All file numbers come from one counter and are never reused.
const (
	// RestoringName is the name that CURRENT has until a restore has written all other files.
	RestoringName = CurrentName + RestoringSuffix

	LockName       = "LOCK"
	CurrentName    = "CURRENT"
	ManifestPrefix = "MANIFEST-"
	TableSuffix    = ".sst"
	tailSuffix     = ".tail"
	stubsSuffix    = ".stubs"
	LogSuffix      = ".wal"
	TempSuffix     = ".tmp"

	// RestoringSuffix marks a file that a restore has not finished writing.
	RestoringSuffix = ".restoring"
)

// TableName returns the path of a local SSTable.
func TableName(dir string, num uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%06d%s", num, TableSuffix))
}

// TailName returns the path of the tail file of a remote SSTable.
func TailName(dir string, num uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%06d%s", num, tailSuffix))
}

// StubsName returns the path of the stub file of a remote SSTable.
func StubsName(dir string, num uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%06d%s", num, stubsSuffix))
}

// LocalName returns the path of the local file of an SSTable: its tail file if it is remote.
func LocalName(dir string, m *sstable.Meta) string {
	if InTier(m) {
		return TailName(dir, m.Num)
	}
	return TableName(dir, m.Num)
}

// LogName returns the path of a WAL segment.
func LogName(dir string, num uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%06d%s", num, LogSuffix))
}

// ManifestName returns the path of a manifest.
func ManifestName(dir string, num uint64) string {
	return filepath.Join(dir, fmt.Sprintf("%s%06d", ManifestPrefix, num))
}

// FileKind is the type of a file in a data directory.
type FileKind uint8

const (
	FileOther FileKind = iota
	FileTable
	FileTail
	FileStubs
	FileLog
	FileManifest
	FileTemp
)

// OwnsName reports whether base is a file name that the engine uses in a data directory.
func OwnsName(base string) bool {
	kind, _ := ParseName(base)
	return kind != FileOther || base == LockName || base == CurrentName || base == BallastName ||
		slices.Contains(ReserveNames[:], base)
}

// ParseName returns the kind and the number of the file with the given base name.
func ParseName(base string) (kind FileKind, num uint64) {
	if name, ok := strings.CutSuffix(base, TempSuffix); ok {
		kind, num = ParseName(name)
		if kind == FileLog || name == CurrentName || name == RestoringName ||
			base == CacheFileName {
			return FileTemp, num
		}
		return FileOther, 0
	}

	digits := ""
	switch {
	case strings.HasPrefix(base, ManifestPrefix):
		kind = FileManifest
		digits = strings.TrimPrefix(base, ManifestPrefix)
	case strings.HasSuffix(base, TableSuffix):
		kind = FileTable
		digits = strings.TrimSuffix(base, TableSuffix)
	case strings.HasSuffix(base, tailSuffix):
		kind = FileTail
		digits = strings.TrimSuffix(base, tailSuffix)
	case strings.HasSuffix(base, stubsSuffix):
		kind = FileStubs
		digits = strings.TrimSuffix(base, stubsSuffix)
	case strings.HasSuffix(base, LogSuffix):
		kind = FileLog
		digits = strings.TrimSuffix(base, LogSuffix)
	}

	num, err := strconv.ParseUint(digits, 10, 64)
	if err != nil || digits != fmt.Sprintf("%06d", num) {
		return FileOther, 0 // each number has exactly one valid spelling
	}
	return kind, num
}

// FirstDataFile returns the first of names that is an SSTable, a tail or a WAL segment, or "". A
// manifest does not count, because a crash during the creation of a database can leave one.
func FirstDataFile(names []string) string {
	for _, base := range names {
		kind, _ := ParseName(base)
		if kind == FileTable || kind == FileTail || kind == FileLog {
			return base
		}
	}
	return ""
}

// BackupOwner is the owner in the ObjectID of an SSTable that a restore has not downloaded yet. It
// is used only in memory and is never written to a manifest.
const BackupOwner = math.MaxUint64

// ReserveNames are the two files of lsm.Reserve, which holds a small record that can be overwritten
// while the disk is full. They are unrelated to the ballast.
var ReserveNames = [2]string{"reserve-0", "reserve-1"}

// BallastName is the file that holds space back for the time when the disk is full.
const BallastName = "reserve-ballast"

// DiskName is the file that holds the disk number. Its one line contains "kvd-disk", the number and
// the database ID in hexadecimal, and a checksum. Open does not remove it, and Checkpoint and
// Salvage do not copy it. It is valid only for the database whose ID it contains.
const DiskName = "disk"

// CacheFileName is the file of the remote cache. It is unlinked as soon as it is open.
const CacheFileName = "objects" + TempSuffix

// InTier reports whether the data of an SSTable is in the tiering object store, rather than on the
// local disk or in a backup.
func InTier(m *sstable.Meta) bool { return m.IsRemote() && m.Object.Owner != BackupOwner }

// IsRestoreFile reports whether base is the name of a temporary file of a restore.
func IsRestoreFile(base string) bool {
	name, ok := strings.CutSuffix(base, RestoringSuffix)
	kind, _ := ParseName(name)
	return ok && (kind == FileTable || name == CurrentName)
}

// ListFiles returns the numbers of the files of one kind, ascending.
func ListFiles(fsys vfs.FS, dir string, want FileKind) ([]uint64, error) {
	names, err := fsys.List(dir)
	if err != nil {
		return nil, err
	}
	var nums []uint64
	for _, base := range names {
		if kind, num := ParseName(filepath.Base(base)); kind == want {
			nums = append(nums, num)
		}
	}
	return Sorted(nums), nil
}

// Sorted sorts nums in place and returns it.
func Sorted(nums []uint64) []uint64 {
	slices.Sort(nums)
	return nums
}

// RandomID returns a cryptographically random number, for IDs and nonces that must not repeat.
func RandomID() uint64 {
	var b [8]byte
	_, _ = rand.Read(b[:]) // documented never to fail since Go 1.24
	return binary.LittleEndian.Uint64(b[:])
}
