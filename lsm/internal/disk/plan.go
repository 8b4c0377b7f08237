package disk

import (
	"math"

	"kvd/compaction"
)

// Config holds the options of a database that affect its use of the disk.
type Config struct {
	MemtableBytes int64
	PrewriteBytes int64 // step in which the WAL and the manifest are extended
	ReserveBytes  int64 // if positive, it replaces the computed Plan.Reserve
	HasBallast    bool
	Compaction    compaction.Config
}

// Usage describes a file system and the database on it. All fields are bytes.
type Usage struct {
	Capacity int64 // 0 if the file system does not report it
	Free     int64
	Ballast  int64 // a file that holds space back for emergencies; see lsm.Options.Ballast

	Tables       int64 // local SSTables of the current version
	LargestTable int64
	Obsolete     int64 // SSTables that are deleted as soon as no reader needs them
	Outputs      int64 // written by running compactions, which free their inputs when they end

	Unflushed       int64 // WAL records of all memtables
	LargestMemtable int64 // WAL records of the largest one
	Buffered        int64 // WAL records that have not been written yet
}

// Used returns the space that is in use, without the ballast.
func (u Usage) Used() int64 { return max(u.Capacity-u.Free-u.Ballast, 0) }

// Plan divides the free space. An LSM tree needs space in order to free space: a delete is a write
// that must be flushed, and a compaction writes its outputs before it deletes its inputs. Each kind
// of write therefore has its own limit. The amounts are bytes, and may be negative.
//
// As the disk fills, new data is stopped first (Available), and the writes that reclaim space are
// stopped last: deletes (DeleteSpace), and finally purges (Last). A purge, the last resort,
// rewrites a single SSTable without its garbage; see sweep.go in package lsm. Bulk is not a limit,
// but the amount of data that the disk has ample space to rewrite at once.
type Plan struct {
	Reserve   int64 // free space that new data must leave for flushes and compactions
	Available int64 // limit for new data
	// CompactionSpace is the limit for the outputs of compactions, including those written so far.
	CompactionSpace int64

	// Restore is the free space that flushes do not need. A restore from a backup may use all of
	// it, if the SSTables that it still has to download fit in it.
	Restore int64
	// DeleteSpace is the limit for deletes. It leaves enough to flush once and rewrite one SSTable.
	DeleteSpace int64
	Last        int64 // limit for a purge: all but the space for a manifest edit
	Margin      int64 // space for the manifest and the padding of the WAL

	Bulk          int64             // the value for compaction.Config.BulkBytes
	MaxBallast    int64             // limit for Usage.Ballast
	MemtableBytes int64             // size at which a memtable is flushed
	Compaction    compaction.Config // with sizes that suit the disk
}

// The span is the space that the database has or could get. Unlike the capacity, it is also
// meaningful on a shared file system. A constant named xShare limits x to span/xShare. From a span
// of 4 GiB on, the default sizes of memtables and SSTables apply.
const (
	memtableShare = 64
	baseShare     = 16
	tableShare    = 256
	rewriteShare  = 16 // part of the reserve that is for compactions
	ballastShare  = 8
	bulkShare     = 8 // of Plan.CompactionSpace rather than the span

	minUnitBytes = 16 << 10 // of memtables and SSTables; each file takes whole pages

	// The reserve for compactions levels off at the size of the largest jobs: it is at most
	// largeRewriteBytes plus span/largeRewriteShare, and never more than maxRewriteBytes.
	largeRewriteBytes, largeRewriteShare, maxRewriteBytes = 1 << 30, 256, 16 << 30

	// If Config.ReserveBytes is set, memtables shrink until reserveMemtables of them fit in it, but
	// not below minReserveMemtableBytes, a size that is still efficient.
	reserveMemtables, minReserveMemtableBytes = 8, 1 << 20

	unlimited = math.MaxInt64 / 4 // stands for no limit, and leaves room for sums
)

// plan divides the space of u. If the capacity is unknown, it imposes no limit, and Bulk is 0.
func (c Config) plan(u Usage) Plan {
	if u.Capacity == 0 {
		return Plan{Available: unlimited, CompactionSpace: unlimited, DeleteSpace: unlimited,
			Last: unlimited, Restore: unlimited, MemtableBytes: unlimited,
			Compaction: c.compaction()}
	}

	span := u.Free + u.Ballast + u.Tables + u.Obsolete + u.Outputs + u.Unflushed
	p := Plan{
		Margin:        2*c.PrewriteBytes + min(span/32, 128<<10),
		MaxBallast:    span / ballastShare,
		MemtableBytes: c.memtableBytes(span),
		Compaction:    scale(c.compaction(), span),
	}

	// The reserve has a part for flushes, which is the size of three memtables:
	//
	//  1. Space is checked only once per memtable, so one more memtable may be written to the WAL.
	//  2. The flush of that memtable writes an SSTable before its WAL segment is deleted.
	//  3. Deletes need space after new data has been stopped.
	memtables := min(3*p.MemtableBytes+p.Margin, span/4)
	flush := memtables + max(u.LargestMemtable-p.MemtableBytes, 0)

	// The other part is for compactions, and covers at least the rewrite of the largest SSTable.
	rewrite := min(span/rewriteShare, largeRewriteBytes+span/largeRewriteShare, maxRewriteBytes)
	if c.ReserveBytes > 0 {
		rewrite = min(c.ReserveBytes, unlimited) - flush
	}
	rewrite = max(rewrite, min(u.LargestTable, span/4))
	p.Reserve = flush + rewrite

	// Obsolete SSTables and the outputs of running compactions take space only temporarily, so they
	// do not count against new data, as long as flushes still fit.
	//
	// A memtable may be written and flushed between the last check of a compaction and the deletion
	// of its inputs, and it then occupies both the WAL and an SSTable. Compactions must therefore
	// give up while up to two memtables of space remain for new data. Each of two formulas provides
	// one: CompactionSpace ends one memtable before the part for flushes, and Available reaches one
	// memtable into that part.
	free := u.Free - u.Buffered
	oneMemtable := memtables / 3
	unreserved := free + u.Obsolete + u.Outputs - p.Reserve
	p.Available = min(unreserved, free-flush+oneMemtable)
	p.Restore = free + u.Outputs - flush
	p.CompactionSpace = p.Restore - min(max(unreserved, 0), oneMemtable)
	p.Bulk = max(p.CompactionSpace, 0) / bulkShare

	// A purge may also release the ballast. Deletes leave it the space to flush the largest
	// memtable and to rewrite one SSTable.
	p.Last = free + u.Ballast - min(p.Margin, span/16)/2
	p.DeleteSpace = p.Last + u.Outputs - u.LargestMemtable -
		min(u.LargestTable, 2*span/memtableShare)
	return p
}

// memtableBytes returns the size at which a memtable is flushed.
func (c Config) memtableBytes(span int64) int64 {
	bytes := min(c.MemtableBytes, max(span/memtableShare, minUnitBytes))
	if c.ReserveBytes > 0 {
		return min(bytes, max(c.ReserveBytes/reserveMemtables, minReserveMemtableBytes))
	}
	return bytes
}

// compaction returns c.Compaction with defaults that suit the memtables. Level 0 is compacted after
// a few flushes, however small they are, and each time the whole base level is rewritten. The size
// of that level must therefore follow the size of a flush.
func (c Config) compaction() compaction.Config {
	const baseMemtables, baseTables = 4, 4
	shape := c.Compaction.WithDefaults()
	if c.Compaction.BaseBytes == 0 {
		suitable := max(baseMemtables*uint64(c.MemtableBytes), baseTables*shape.TableBytes)
		shape.BaseBytes = min(shape.BaseBytes, suitable)
	}
	return shape
}

// scale reduces the sizes of c so that a compaction needs only a small part of span.
func scale(c compaction.Config, span int64) compaction.Config {
	c.BaseBytes = min(c.BaseBytes, uint64(max(span/baseShare, 4*minUnitBytes)))
	c.TableBytes = min(c.TableBytes, uint64(max(span/tableShare, minUnitBytes)))
	return c
}
