package lsm

import (
	"cmp"
	"io"
	"log/slog"
	"sync"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/filecache"
	"kvd/lsm/internal/remote"
	"kvd/lsm/procs"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// Options configures a DB. The zero value selects the defaults.
type Options struct {
	// FS is the file system that holds the database. Nil means the operating system's file system.
	FS vfs.FS
	// Logger receives operational events, such as recovery and background errors. Nil discards
	// them.
	Logger *slog.Logger
	// OnEvent, if not nil, is called for each [Event], in order, on a goroutine of the database. A
	// slow callback delays no read or write. It may use the database, but must not call [DB.Close],
	// which waits for it. The first call can precede the return of Open.
	OnEvent func(Event)
	// MemtableBytes is the size of one memtable, at most 16 GiB. The memtable's index adds one
	// eighth to this size. Up to three memtables hold unflushed writes. During sustained writes,
	// the memory of two more is kept for reuse. 0 means 64 MiB. On a 32-bit platform, a value above
	// 128 MiB is reduced to 128 MiB. On a small disk, a memtable is flushed as soon as it reaches
	// 1/64 of the space that the database has or could get.
	//
	// A slow lookup or file deletion delays freeing flushed memtables. Writes stall once at least
	// four are waiting to be freed, and they take about a quarter of MemtableBytes plus CacheBytes
	// or more.
	//
	// The buffers of compactions and of the tier are sized from MemtableBytes plus CacheBytes.
	MemtableBytes int64
	// CacheBytes is the size of the block cache. 0 means 64 MiB. A negative value disables it.
	// On a 32-bit platform, a value above 1 GiB is reduced to 1 GiB.
	CacheBytes int64
	// IndexBytes limits the memory of the bloom filters and indexes of all SSTables, which are
	// 1% to 3% of the data. If they do not fit, the memory goes to the SSTables that are read most.
	// The others keep only a top-level index in memory, and read their filters and indexes in
	// pages, which need room in the block cache.
	// 0 means a quarter of the memory that the process may use. A negative value pages all of them.
	// SSTables in an object store are paged as soon as half of the limit is in use.
	IndexBytes int64
	// MaxOpenFiles limits how many SSTables are open at the same time. Beyond the limit, the files
	// that were not read recently are closed, and reopened when needed. Their indexes and filters
	// are not affected. 0 means a quarter of the process's limit (RLIMIT_NOFILE), so set it if a
	// process opens more than three large databases. A negative value means no limit.
	// An eighth of the limit is set aside for the finished outputs of running compactions.
	//
	// The database needs about twelve more descriptors for the WAL and other files, and one for
	// each SSTable that a flush or a compaction is writing. Reads keep working while the process
	// has no free descriptor.
	MaxOpenFiles int
	// NoMappedReads makes every read of an SSTable a system call. By default, on 64-bit Linux, a
	// miss of the block cache copies the block from a memory mapping, provided that the whole file
	// is in the page cache and all SSTables fit in half of the memory that the process may use.
	// That halves the time of such a read. Mapped pages count in the RSS of the process, although
	// the kernel can reclaim them like the rest of the page cache.
	//
	// Set it if the program must keep running while its disk hangs. A mapped read of a page that
	// was evicted within the last second waits in a page fault, which can stop all goroutines.
	// RejectWhenStalled implies this option.
	NoMappedReads bool
	// BlockBytes is the target size of a data block before compression. 0 means 4096, but also
	// lets Snappy blocks end at about 2 KiB, so that a get decodes less. That happens without a
	// Tier, while the data and a memtable outgrow the cache and reads may be mapped (see
	// NoMappedReads), and as far as it costs at most a tenth more disk space. Where adjacent keys
	// share more than 256 bytes, a block may grow to 16 times the shared length, which keeps the
	// index small.
	BlockBytes int
	// FilterBitsPerKey sizes the bloom filters. 0 means 10, which gives 1% false positives. A
	// negative value disables the filters.
	FilterBitsPerKey int
	// Compression selects how new SSTables are compressed. The default is [Snappy]. [DB.Compact]
	// converts existing SSTables to and from zstd. While the database contains SSTables that use
	// zstd, releases without zstd refuse to open it.
	Compression Compression
	// SeparateValues stores large values in value files, so that compactions of the LSM tree do not
	// rewrite them. That saves writes to the disk, but takes more space and slows down reads. A
	// value is large if it exceeds an eighth of BlockBytes and eight times its key. Existing,
	// expiring and ingested values stay in the tree, as do those that Open recovers from the WAL.
	//
	// The option cannot be combined with Tier. Turning it off affects only new writes. While the
	// database has separated values, releases that do not support them refuse to open it.
	SeparateValues bool
	// Compaction configures the shape of the LSM tree. See [compaction.Config] for the defaults.
	Compaction compaction.Config
	// ScrubPeriod is the interval within which the background scrub reads and verifies every file.
	// 0 means 7 days. A negative value disables the background scrub, as does ReadOnly. Use
	// [DB.Scrub] to scrub immediately.
	//
	// The period bounds how long corruption can go undetected, under two conditions. The scrub
	// reads for at most a quarter of the time, which must be enough to read all files. The database
	// must also stay open for the whole period. If it is reopened more often, each file is read
	// once per period on average.
	ScrubPeriod time.Duration
	// Tier moves rarely read SSTables to an object store. The zero value disables tiering.
	Tier Tier
	// Restore lets the database serve requests while it completes an unfinished restore. It is
	// ignored if the directory has no unfinished restore.
	Restore RestoreSource
	// ReserveBytes is the free disk space that new data must leave for deletes, flushes and
	// compactions. 0 or less selects a size from about a ninth of a small volume down to 0.5% of a
	// volume of one terabyte; see the package comment. Memtables are flushed at an eighth of
	// ReserveBytes, or at 1 MiB if that is more. The reserve is never less than deletes need: three
	// memtables and the largest SSTable.
	ReserveBytes int64
	// Ballast holds further space back in a file, so that deletes still work after another
	// program or database has filled the volume. The file takes up to one memtable plus the largest
	// SSTable. Without this option, Open deletes the ballast file of an earlier run.
	Ballast bool
	// RejectWhenStalled makes new writes fail immediately with [ErrDiskStalled] while a disk
	// operation has been pending for 5 seconds. Set it if callers can go to another replica.
	// Without it, writes wait for the disk. [DB.Disk] reports the stall in both cases.
	//
	// With this option the database also syncs one page every 3 seconds, so that it notices a stall
	// while it is idle.
	RejectWhenStalled bool
	// ReadOnly opens the database without modifying any file. Writes fail with [ErrReadOnly], the
	// WAL is replayed into memory, and nothing is flushed or compacted. The directory lock is still
	// exclusive, so Open fails with [ErrLocked] if the database is open elsewhere, even read-only.
	// To read a database that is in use, open a checkpoint of it. A copy with remote SSTables that
	// stays open for minutes writes a small object to Tier.Store, so that the original keeps them.
	ReadOnly bool
}

// Tier configures tiering, which moves cold SSTables of the deepest level to an object store. A
// remote SSTable keeps its bloom filter and index, about 1% of its size, on the local disk. A
// lookup therefore needs one request for a key that exists and normally none for a missing key.
//
// Once a database has been opened with a Store, versions of this package without tiering refuse it.
// A database that has remote SSTables cannot be opened without its store.
//
// Objects belong to the database that wrote them. A checkpoint protects the objects that it needs
// from deletion through hard links, so checkpoints and backups of an open database with remote
// SSTables fail without hard links. Any other copy of the directory can rely on the objects only
// for the duration of Keep.
type Tier struct {
	// Store holds the objects. Several databases may share a store. The caller must close it.
	Store tier.Store
	// After is how long an SSTable must be cold before it moves. An SSTable is cold while less than
	// one sixteenth of it is read. 0 means 30 days.
	After time.Duration
	// Upper is the exclusive upper bound of tiering. SSTables with keys at or above it stay on the
	// local disk even if they are cold. Nil or empty means no bound.
	Upper []byte
	// DiskFull is a disk usage threshold between 0 and 1. Above it, SSTables move without waiting
	// for After, least recently read first, unless a checkpoint shares their files. 0 means 1.
	DiskFull float64
	// CacheBytes is the size of the local disk cache for remote data. 0 means 256 MiB.
	CacheBytes int64
	// Keep is how long obsolete objects are retained before deletion. They stay for longer if a
	// checkpoint needs them, or a copy of the directory that has been opened. 0 means one day.
	Keep time.Duration
	// Stub extracts the part of a value that stays on the local disk when the value moves, such as
	// a version that writers need in order to replace the value. It appends that part to dst and
	// returns the result. [Hooks.GetStub] returns the stub without an object store request. If Stub
	// appends nothing, the value has no stub. The result must depend only on key and value, and
	// Stub must not retain either slice. Nil disables stubs.
	//
	// Checkpoints and backups do not include stubs. Missing stubs are rebuilt in the background by
	// reading the SSTable once from the object store.
	Stub func(dst, key, value []byte) []byte
}

func (t Tier) withDefaults() Tier {
	t.After = cmp.Or(t.After, 30*24*time.Hour)
	t.DiskFull = cmp.Or(t.DiskFull, 1)
	t.CacheBytes = cmp.Or(t.CacheBytes, 256<<20)
	t.CacheBytes = max(t.CacheBytes, 16*remote.ChunkBytes)
	t.Keep = cmp.Or(t.Keep, 24*time.Hour)
	return t
}

func (o Options) withDefaults() Options {
	if o.FS == nil {
		o.FS = vfs.OS
	}
	if o.Logger == nil {
		o.Logger = slog.New(slog.NewTextHandler(io.Discard, nil))
	}

	o.MemtableBytes = cmp.Or(o.MemtableBytes, 64<<20)
	o.MemtableBytes = min(max(o.MemtableBytes, memtableBytesMin), memtableBytesMax)
	o.CacheBytes = cmp.Or(o.CacheBytes, 64<<20)
	o.IndexBytes = cmp.Or(o.IndexBytes, memoryLimit()/4)
	if o.MaxOpenFiles == 0 {
		o.MaxOpenFiles = filecache.DefaultLimit()
	}

	o.NoMappedReads = o.NoMappedReads || o.RejectWhenStalled
	o.BlockBytes = cmp.Or(o.BlockBytes, 4096)
	o.FilterBitsPerKey = cmp.Or(o.FilterBitsPerKey, 10)
	o.ScrubPeriod = cmp.Or(o.ScrubPeriod, 7*24*time.Hour)
	o.Compaction.Compression = o.Compression
	// The engine sets these three itself; see bulkDetector.shape.
	o.Compaction.BulkBytes = 0
	o.Compaction.ValueBytes = 0
	o.Compaction.InsertedBytes = 0
	o.Tier = o.Tier.withDefaults()
	return o
}

// prewriteBytes returns the step in which the WAL and the manifest are extended ahead of syncs. It
// is 1 MiB, or less if small memtables would rotate the WAL long before that, or if the capacity of
// the disk is small. A capacity of 0 is unknown.
func (o Options) prewriteBytes(capacity int64) int64 {
	const page = 4096
	step := o.MemtableBytes / 4
	if capacity > 0 {
		step = min(step, capacity/256)
	}
	return min(max(step/page*page, 4*page), 1<<20)
}

// memoryLimit is determined once, because that reads several files.
var memoryLimit = sync.OnceValue(procs.MemoryLimit)

// maxMappedBytes returns the total size of SSTables that the page cache is likely to keep.
func (o Options) maxMappedBytes() int64 {
	return (memoryLimit() - o.MemtableBytes - max(o.CacheBytes, 0)) / 2
}

// bufferBytes bounds each use of memory that has no option of its own, such as the buffers of
// compactions and of the tier. It is 32 MiB by default, and at least 4 MiB.
func (o Options) bufferBytes() int64 {
	return max((o.MemtableBytes+max(o.CacheBytes, 0))/4, 4<<20)
}

// compactionWorkers limits the given number of workers to what bufferBytes allows, at 2 MiB each.
func (o Options) compactionWorkers(n int) int { return min(n, int(o.bufferBytes()/(2<<20))) }
