package lsm

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/sstable"
	"kvd/sstable/offheap"
	"kvd/wal"
)

// Metrics is a point-in-time view of a DB's statistics. Counters start at zero at Open.
type Metrics struct {
	Levels [compaction.NumLevels]LevelMetrics
	// ValueFiles describes the files of Options.SeparateValues, which Levels does not include.
	ValueFiles LevelMetrics
	// Format is the N of the newest storage format kvd-N that the database has, or that its options
	// can write at any time. A version without that format may refuse to open it. Format is 0 if
	// the database has not been writable since Open.
	Format int

	MemtableBytes   int64  // size of the active memtable
	MemtablesFrozen int    // immutable memtables waiting to be flushed
	Sequence        uint64 // sequence number of the last visible write
	Snapshots       int

	Log   wal.Metrics
	Cache sstable.CacheMetrics
	Disk  DiskMetrics
	// OffHeapBytes is the memory that all databases of the process have mapped outside the Go heap,
	// for memtables, block caches and filters. Only the part that has been used is resident.
	OffHeapBytes int64

	OpenFiles   int    // SSTables that count against Options.MaxOpenFiles
	FileReopens uint64 // times that an SSTable was reopened because of that limit

	FlushedBytes          uint64 // SSTable bytes written by flushes
	IngestedBytes         uint64 // SSTable bytes added by Ingest
	Compactions           uint64
	CompactionMoves       uint64 // compactions that moved an SSTable without rewriting it
	CompactionsRunning    int
	CompactedReadBytes    uint64
	CompactedWrittenBytes uint64
	CompactionDebtBytes   uint64 // estimated bytes of pending compaction work
	// GarbageBytes estimates the space used by tombstones, deleted and expired pairs, large values
	// overwritten by small ones, and old versions kept for snapshots. Compactions reclaim it,
	// mostly while there are no writes. Data visible to an open snapshot is not reclaimed.
	GarbageBytes uint64

	Stalls    uint64        // number of times a commit waited for a flush
	StallTime time.Duration // total duration of the stalls
	PaceTime  time.Duration // total delay added by write throttling

	Tier         TierMetrics
	Restore      RestoreMetrics // zero if no restore is in progress
	Scrub        ScrubMetrics
	Corruptions  uint64   // SSTables found corrupt by reads, plus compactions that found any
	Damaged      int      // corrupt SSTables, which are excluded from compaction
	DamagedFiles []string // names of the first 20 corrupt SSTables
	State        string   // "healthy", or the reason why writes are rejected

	// WriteError is the error that State describes, or nil if the database accepts writes. While
	// only the disk reserve is left, it matches ErrDiskFull although deletes are accepted.
	WriteError error `json:"-"`
}

// TierMetrics describes the remote SSTables and the object store requests made since Open. Sizes
// exclude the local part of each SSTable, except for LocalBytes.
type TierMetrics struct {
	Tables       int    // number of remote SSTables
	Bytes        uint64 // size of their data in the object store
	LocalBytes   uint64 // local size of their filters, indexes and stubs
	Waiting      int    // obsolete objects waiting to be deleted
	MovedOut     uint64 // SSTables moved to the object store
	MovedBack    uint64 // SSTables moved back to the local disk because of reads
	Deleted      uint64 // objects deleted
	Requests     uint64
	Errors       uint64 // failed requests
	FetchedBytes uint64
	IsAway       bool // the object store was recently found unavailable
	// Error says why SSTables cannot move to or from the object store. It is empty if no failure
	// is known.
	Error string `json:",omitempty"`
	// Prefix is the name prefix of the objects that this database writes. It is unique to the
	// database.
	Prefix string
}

// ScrubMetrics describes scrub activity since Open.
type ScrubMetrics struct {
	Passes   uint64        // completed passes over all files
	LastPass time.Duration // duration of the last pass
	Bytes    uint64        // bytes read
	Damages  uint64        // corrupt regions found; counted in every pass until repaired
	Healed   uint64        // corrupt regions repaired
	// BytesLeft estimates how many of the BytesTotal bytes the current pass has yet to read.
	BytesLeft, BytesTotal int64
}

// maxListedCorruptFiles bounds Metrics.DamagedFiles.
const maxListedCorruptFiles = 20

// LevelMetrics describes one level of the tree.
type LevelMetrics struct {
	Tables  int
	Bytes   uint64
	Entries uint64
}

// counters holds the cumulative statistics of a DB.
type counters struct {
	stalls, stallNanos              atomic.Int64
	flushed, ingested               atomic.Uint64
	compactions, moves              atomic.Uint64
	compactedRead, compactedWritten atomic.Uint64
	corruptions                     atomic.Uint64
}

// Metrics returns the current statistics. After Close, it sets only State, WriteError, Disk and
// OffHeapBytes.
func (db *DB) Metrics() Metrics {
	m := Metrics{State: "healthy", Disk: db.Disk(), OffHeapBytes: offheap.Mapped()}
	if f := db.failure.Load(); f != nil {
		m.WriteError = f.err
	} else {
		m.WriteError = db.disk.writeError(db.disk.State())
	}

	if m.WriteError != nil {
		m.State = m.WriteError.Error()
	}
	if db.beginCall() != nil {
		return m
	}
	defer db.endCall()

	s := db.acquireState()
	defer db.releaseState(s)

	sizes := s.version.sizes()
	for level := range m.Levels {
		m.Levels[level] = s.version.levelMetrics(level)
	}

	m.ValueFiles = s.version.levelMetrics(ValueLevel)
	m.Format = requiredFormat(db.manifest.WrittenFormat(), &db.opts)
	// deletedBytes(0) adds the data that all range tombstones cover.
	m.GarbageBytes = s.version.garbage(db.expiry.now()) + s.deletedBytes(0)
	m.Sequence = uint64(db.published.Seq())
	if w := db.wal.Load(); w != nil {
		m.Log = w.Metrics()
	}
	if db.cache != nil {
		m.Cache = db.cache.Metrics()
	}

	m.OpenFiles, m.FileReopens = db.files.Stats()
	m.MemtableBytes = int64(len(s.mem.arena.Bytes))
	// Do not wait for the commit lock, whose holder may be in a write stall. Without the lock, the
	// memtable is reported as full.
	if db.commit.TryLock() {
		m.MemtableBytes = db.commit.mem.used
		db.commit.Unlock()
	}

	db.mu.Lock()
	m.MemtablesFrozen = len(db.frozen)
	m.Snapshots = db.snapshots.Len()
	m.CompactionsRunning = db.jobs
	config := db.bulk.shapeLocked(db.disk.State())
	m.CompactionDebtBytes = config.Debt(&sizes, float64(len(s.version.levels[0])))
	m.Damaged = len(db.quarantined)
	m.DamagedFiles = slices.Sorted(maps.Values(db.quarantined))
	m.DamagedFiles = m.DamagedFiles[:min(len(m.DamagedFiles), maxListedCorruptFiles)]
	db.mu.Unlock()

	c := &db.counters
	m.FlushedBytes = c.flushed.Load()
	m.Compactions = c.compactions.Load()
	m.CompactionMoves = c.moves.Load()
	m.IngestedBytes = c.ingested.Load()
	m.CompactedReadBytes = c.compactedRead.Load()
	m.CompactedWrittenBytes = c.compactedWritten.Load()
	m.Stalls = uint64(c.stalls.Load())
	m.StallTime = time.Duration(c.stallNanos.Load())
	m.PaceTime = time.Duration(db.pace.waited.Load())
	m.Corruptions = c.corruptions.Load()
	m.Scrub = db.scrub.metrics(s)

	if db.tiering.cache != nil {
		m.Tier = db.tiering.metrics(s.version)
	}
	if db.opts.Restore != nil {
		m.Restore = db.restore.metrics(s.version)
	}
	return m
}

func (v *version) levelMetrics(level int) LevelMetrics {
	return LevelMetrics{Tables: len(v.tables[level]), Bytes: uint64(v.totals[level].bytes),
		Entries: uint64(v.totals[level].entries)}
}

// requiredFormat returns Metrics.Format. The options count, because a flush or a compaction can
// raise the format until Close returns.
func requiredFormat(written int, o *Options) int {
	byOptions := datadir.FormatName
	switch {
	case written == 0:
		return 0
	case o.SeparateValues:
		byOptions = datadir.FormatValues
	case o.Compression == Zstd || o.Compression == ZstdBottom:
		byOptions = datadir.FormatZstd
	case o.Tier.Store != nil:
		byOptions = datadir.FormatObjects
	}
	return max(written, datadir.FormatNumber(byOptions))
}

func (sc *scrubber) metrics(s *readState) ScrubMetrics {
	m := ScrubMetrics{
		Passes:   sc.passes.Load(),
		LastPass: time.Duration(sc.lastPass.Load()),
		Bytes:    sc.bytes.Load(),
		Damages:  sc.corruptions.Load(),
		Healed:   sc.repaired.Load(),
	}

	if sc.db.opts.ReadOnly {
		return m
	}

	sc.db.mu.Lock()
	pass := sc.pass.Load()
	m.BytesLeft = sc.bytesLeft
	m.BytesTotal = sc.db.state.Load().version.scrubBytes()
	sc.db.mu.Unlock()

	for _, it := range sc.logItems(s) {
		m.BytesTotal += it.bytes
		if it.mark.pass.Load() < pass { // the current pass has not read this file yet
			m.BytesLeft += it.bytes
		}
	}
	return m
}

// WriteAmplification returns the SSTable bytes written per byte flushed or ingested, or 0 if there
// are none.
func (m *Metrics) WriteAmplification() float64 {
	added := m.FlushedBytes + m.IngestedBytes
	if added == 0 {
		return 0
	}
	return float64(added+m.CompactedWrittenBytes) / float64(added)
}

// String formats the metrics as a table with one row per nonempty level, followed by a summary.
func (m Metrics) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "level  tables      bytes     entries\n")
	for level, l := range m.Levels {
		if l.Tables > 0 {
			fmt.Fprintf(&b, "%5d  %6d  %9s  %10d\n",
				level, l.Tables, sizeText(l.Bytes), l.Entries)
		}
	}

	if l := m.ValueFiles; l.Tables > 0 {
		fmt.Fprintf(&b, "values %6d  %9s  %10d\n", l.Tables, sizeText(l.Bytes), l.Entries)
	}

	fmt.Fprintf(&b,
		"memtable %s, %d immutable; write amplification %.1f, compaction debt %s, garbage %s\n",
		sizeText(uint64(m.MemtableBytes)), m.MemtablesFrozen, m.WriteAmplification(),
		sizeText(m.CompactionDebtBytes), sizeText(m.GarbageBytes))
	fmt.Fprintf(&b, "state: %s\n", m.State)
	return b.String()
}

func sizeText(bytes uint64) string {
	units := []string{"B", "KiB", "MiB", "GiB", "TiB"}
	v := float64(bytes)
	i := 0
	for v >= 1024 && i < len(units)-1 {
		v /= 1024
		i++
	}
	if i == 0 {
		return fmt.Sprintf("%d B", bytes)
	}
	return fmt.Sprintf("%.1f %s", v, units[i])
}
