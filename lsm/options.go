package lsm

import (
	"io"
	"log/slog"
	"time"

	"kvd/compaction"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// Options are the parts and settings of a DB. The zero value works.
type Options struct {
	// FS is where the files live. Nil means the operating system's file system.
	FS vfs.FS
	// Logger receives what an operator wants to know: recovery, background errors. Nil discards.
	Logger *slog.Logger
	// MemtableBytes is the size of one memtable, at most 16 GiB, without its index, an eighth more.
	// Up to three hold writes that are not in tables yet; while writes go on, the memory of two
	// more is kept for reuse. 0 means 64 MiB.
	MemtableBytes int64
	// CacheBytes is the budget for data blocks kept in memory. 0 means 64 MiB, negative no cache.
	CacheBytes int64
	// BlockBytes is the target size of a data block before compression. 0 means 4096.
	BlockBytes int
	// FilterBitsPerKey sizes the bloom filters. 0 means 10 (1 % false positives), negative none.
	FilterBitsPerKey int
	// Compaction shapes the tree. Its zero value means the defaults written there.
	Compaction compaction.Config
	// ScrubPeriod is the time within which every file is read from the disk and checked, over and
	// over, in the background; see DB.Scrub for doing so at once. It bounds for how long damage on
	// the disk goes unnoticed, if reading for a quarter of the time is enough, and the database
	// stays open for as long: one that is opened anew more often reads each file once in a period
	// on average. 0 means 7 days, negative never. A database that is opened ReadOnly does not do
	// it.
	ScrubPeriod time.Duration
	// Tier moves tables that nobody reads to an object store. Its zero value leaves all on the
	// disk.
	Tier Tier
	// Restore goes on with a restore that has not finished, while the database serves. It is not
	// used in a directory where there is none.
	Restore RestoreSource
	// ReadOnly opens without changing a file: writes fail with ErrReadOnly, the log is replayed
	// into memory, nothing is flushed or compacted. It takes the lock for itself all the same: with
	// a database that is open elsewhere, to write or to read, Open fails with ErrLocked. Open a
	// Checkpoint of it instead.
	ReadOnly bool
}

// Tier says which tables are kept in an object store and how. Such a table leaves its filter and
// its index on the disk, a hundredth of it: a key that is not there costs no request, one that is
// there one. Only tables of the deepest level move.
//
// Versions of this package that know nothing of it refuse a database that was opened with a Store.
// One that has tables there cannot be opened without the store. The objects are of the
// database that wrote them. A Checkpoint on the same file system keeps those that it needs; any
// other copy of the directory has them for as long as Keep.
type Tier struct {
	// Store is where the objects are. Databases may share one. It is closed by whoever opened it.
	Store tier.Store
	// After is for how long nobody has read a sixteenth of a table when it moves. 0 means 30 days.
	After time.Duration
	// Upper is the key from which on tables stay on the disk, whether they are read or not. Nil or
	// empty: there is none.
	Upper []byte
	// DiskFull is which part of the disk may be in use, between 0 and 1: while more is, tables
	// move before their time, those first that nobody has read for longest. 0 means 1.
	DiskFull float64
	// CacheBytes is how much of the disk may be taken by what was read of objects. 0 means 256 MiB.
	CacheBytes int64
	// Keep is for how long objects stay that no table needs any more. 0 means a day.
	Keep time.Duration
	// Stub appends to dst what is to stay on the disk of a value that moves, and returns the
	// result: a version, say, which whoever replaces the value has to know. DB.GetStub returns it
	// without a request. With nothing appended the value has no stub. It has to be a function of
	// key and value alone, and must not keep them. Nil: nothing stays.
	//
	// Stubs are neither in a Checkpoint nor in a backup. A table that lacks them is read once from
	// the store, in the background.
	Stub func(dst, key, value []byte) []byte
}

func (t Tier) withDefaults() Tier {
	if t.After == 0 {
		t.After = 30 * 24 * time.Hour
	}
	if t.DiskFull == 0 {
		t.DiskFull = 1
	}
	if t.CacheBytes == 0 {
		t.CacheBytes = 256 << 20
	}
	t.CacheBytes = max(t.CacheBytes, 16*chunkBytes)
	if t.Keep == 0 {
		t.Keep = 24 * time.Hour
	}
	return t
}

func (o Options) withDefaults() Options {
	if o.FS == nil {
		o.FS = vfs.OS
	}
	if o.Logger == nil {
		o.Logger = slog.New(slog.NewTextHandler(io.Discard, nil))
	}
	if o.MemtableBytes == 0 {
		o.MemtableBytes = 64 << 20
	}
	o.MemtableBytes = min(max(o.MemtableBytes, memtableBytesMin), memtableBytesMax)
	if o.CacheBytes == 0 {
		o.CacheBytes = 64 << 20
	}
	if o.BlockBytes == 0 {
		o.BlockBytes = 4096
	}
	if o.FilterBitsPerKey == 0 {
		o.FilterBitsPerKey = 10
	}
	if o.ScrubPeriod == 0 {
		o.ScrubPeriod = 7 * 24 * time.Hour
	}
	o.Tier = o.Tier.withDefaults()
	return o
}

// prewriteBytes is the step in which log and manifest grow ahead of syncs: 1 MiB, and less where
// memtables of a few KiB switch the log long before that.
func (o Options) prewriteBytes() int64 {
	const page = 4096
	return min(max(o.MemtableBytes/4/page*page, 4*page), 1<<20)
}
