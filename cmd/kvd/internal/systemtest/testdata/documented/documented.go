// Package documented uses every Go name that a program which follows the user documentation can
// depend on, with its type. It need not run; it must compile.
//
// It covers the names that README.md and docs/ show, the examples that they link to, and the
// members that a reader of those pages would use. docs/architecture.md is a map of the source, and
// does not count. Types are spelled through the packages that the documentation names, so that the
// packages which define them may move. A name without a type has one that no such package exports.
package documented

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"iter"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"kvd/compaction"
	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/ingest"
	"kvd/lsm/kv"
	"kvd/lsm/tier"
	"kvd/lsm/tier/tierurl"
	"kvd/lsm/vfs"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/connect"
	"kvd/replication/ring"
	"kvd/replication/server"
)

// docs/engine.md, reference/engine-migration.md, reference/limits.md, guarantees.md and lsm/example_test.go.

var _ func(string, lsm.Options) (*lsm.DB, error) = lsm.Open
var _ lsm.Options
var _ vfs.FS = new(lsm.Options).FS
var _ *slog.Logger = new(lsm.Options).Logger
var _ func(lsm.Event) = new(lsm.Options).OnEvent
var _ int64 = new(lsm.Options).MemtableBytes
var _ int64 = new(lsm.Options).CacheBytes
var _ int64 = new(lsm.Options).IndexBytes
var _ int = new(lsm.Options).MaxOpenFiles
var _ bool = new(lsm.Options).NoMappedReads
var _ int = new(lsm.Options).BlockBytes
var _ int = new(lsm.Options).FilterBitsPerKey
var _ lsm.Compression = new(lsm.Options).Compression
var _ bool = new(lsm.Options).SeparateValues
var _ compaction.Config = new(lsm.Options).Compaction
var _ time.Duration = new(lsm.Options).ScrubPeriod
var _ lsm.Tier = new(lsm.Options).Tier
var _ int64 = new(lsm.Options).ReserveBytes
var _ bool = new(lsm.Options).Ballast
var _ bool = new(lsm.Options).RejectWhenStalled
var _ bool = new(lsm.Options).ReadOnly
var _ lsm.Tier
var _ tier.Store = new(lsm.Tier).Store
var _ time.Duration = new(lsm.Tier).After
var _ []byte = new(lsm.Tier).Upper
var _ float64 = new(lsm.Tier).DiskFull
var _ int64 = new(lsm.Tier).CacheBytes
var _ time.Duration = new(lsm.Tier).Keep
var _ lsm.Durability
var _ lsm.Durability = lsm.Sync
var _ lsm.Durability = lsm.Async
var _ lsm.Durability = lsm.NoSync
var _ lsm.Compression
var _ lsm.Compression = lsm.Snappy
var _ lsm.Compression = lsm.Zstd
var _ lsm.Compression = lsm.ZstdBottom
var _ lsm.Compression = lsm.NoCompression
var _ lsm.Batch
var _ func(*lsm.Batch, []byte, []byte) = (*lsm.Batch).Put
var _ func(*lsm.Batch, []byte, []byte, time.Time) = (*lsm.Batch).PutExpiring
var _ func(*lsm.Batch, []byte) = (*lsm.Batch).Delete
var _ func(*lsm.Batch, []byte, []byte) = (*lsm.Batch).DeleteRange
var _ func(*lsm.Batch) = (*lsm.Batch).Reset
var _ func(*lsm.Batch) int = (*lsm.Batch).Len
var _ func(*lsm.Batch) int = (*lsm.Batch).Bytes
var _ func(*lsm.Batch) error = (*lsm.Batch).Err
var _ func(*lsm.Batch) = (*lsm.Batch).AllowWhenFull
var _ lsm.DB
var _ func(*lsm.DB, []byte, []byte, lsm.Durability) error = (*lsm.DB).Put
var _ func(*lsm.DB, []byte, []byte, time.Time, lsm.Durability) error = (*lsm.DB).PutExpiring
var _ func(*lsm.DB, []byte, lsm.Durability) error = (*lsm.DB).Delete
var _ func(*lsm.DB, []byte, []byte, lsm.Durability) error = (*lsm.DB).DeleteRange
var _ func(*lsm.DB, *lsm.Batch, lsm.Durability) error = (*lsm.DB).Apply
var _ func(*lsm.DB, context.Context, *lsm.Batch, lsm.Durability) error = (*lsm.DB).ApplyContext
var _ func(*lsm.DB, []byte) ([]byte, error) = (*lsm.DB).Get
var _ func(*lsm.DB, []byte, []byte) ([]byte, error) = (*lsm.DB).GetTo
var _ func(*lsm.DB, []byte) (bool, error) = (*lsm.DB).Has
var _ func(*lsm.DB, [][]byte) ([][]byte, error) = (*lsm.DB).MultiGet
var _ func(*lsm.DB, []byte) (time.Time, error) = (*lsm.DB).Expiry
var _ func(*lsm.DB, lsm.IterOptions) *lsm.Iter = (*lsm.DB).NewIter
var _ func(*lsm.DB) *lsm.Snapshot = (*lsm.DB).NewSnapshot
var _ func(*lsm.DB) *lsm.IndexedBatch = (*lsm.DB).NewIndexedBatch
var _ func(*lsm.DB, bool) (*lsm.Txn, error) = (*lsm.DB).Begin
var _ func(*lsm.DB, func(*lsm.Txn) error) error = (*lsm.DB).Update
var _ func(*lsm.DB, context.Context, lsm.Durability, func(*lsm.Txn) error) error = (*lsm.DB).UpdateContext
var _ func(*lsm.DB, func(*lsm.Txn) error) error = (*lsm.DB).View
var _ func(*lsm.DB, context.Context, []string, lsm.IngestOptions) error = (*lsm.DB).Ingest
var _ func(*lsm.DB, string) error = (*lsm.DB).Checkpoint
var _ func(*lsm.DB, context.Context, string) error = (*lsm.DB).CheckpointContext
var _ func(*lsm.DB, context.Context, []byte, []byte) error = (*lsm.DB).Compact
var _ func(*lsm.DB) error = (*lsm.DB).Flush
var _ func(*lsm.DB, context.Context) (lsm.ScrubReport, error) = (*lsm.DB).Scrub
var _ func(*lsm.DB) (lsm.Size, error) = (*lsm.DB).Size
var _ func(*lsm.DB, []byte, []byte) (lsm.Size, error) = (*lsm.DB).EstimateSize
var _ func(*lsm.DB, []byte) uint64 = (*lsm.DB).EstimateKeys
var _ func(*lsm.DB) lsm.Metrics = (*lsm.DB).Metrics
var _ func(*lsm.DB) lsm.DiskMetrics = (*lsm.DB).Disk
var _ func(*lsm.DB) error = (*lsm.DB).Close
var _ lsm.IndexedBatch
var _ func(*lsm.IndexedBatch, []byte, []byte) error = (*lsm.IndexedBatch).Put
var _ func(*lsm.IndexedBatch, []byte, []byte, time.Time) error = (*lsm.IndexedBatch).PutExpiring
var _ func(*lsm.IndexedBatch, []byte) error = (*lsm.IndexedBatch).Delete
var _ func(*lsm.IndexedBatch, []byte, []byte) error = (*lsm.IndexedBatch).DeleteRange
var _ func(*lsm.IndexedBatch, []byte) ([]byte, error) = (*lsm.IndexedBatch).Get
var _ func(*lsm.IndexedBatch, []byte, []byte) ([]byte, error) = (*lsm.IndexedBatch).GetTo
var _ func(*lsm.IndexedBatch, []byte) (bool, error) = (*lsm.IndexedBatch).Has
var _ func(*lsm.IndexedBatch, lsm.IterOptions) *lsm.Iter = (*lsm.IndexedBatch).NewIter
var _ func(*lsm.IndexedBatch) int = (*lsm.IndexedBatch).Len
var _ func(*lsm.IndexedBatch) int = (*lsm.IndexedBatch).Bytes
var _ func(*lsm.IndexedBatch) = (*lsm.IndexedBatch).Reset
var _ func(*lsm.IndexedBatch, lsm.Durability) error = (*lsm.IndexedBatch).Commit
var _ lsm.Txn
var _ func(*lsm.Txn, []byte) (time.Time, error) = (*lsm.Txn).Expiry
var _ func(*lsm.Txn, []byte, []byte) error = (*lsm.Txn).Put
var _ func(*lsm.Txn, []byte, []byte, time.Time) error = (*lsm.Txn).PutExpiring
var _ func(*lsm.Txn, []byte) error = (*lsm.Txn).Delete
var _ func(*lsm.Txn, []byte, []byte) error = (*lsm.Txn).DeleteRange
var _ func(*lsm.Txn) = (*lsm.Txn).AllowWhenFull
var _ func(*lsm.Txn, []byte) ([]byte, error) = (*lsm.Txn).Get
var _ func(*lsm.Txn, []byte, []byte) ([]byte, error) = (*lsm.Txn).GetTo
var _ func(*lsm.Txn, []byte) (bool, error) = (*lsm.Txn).Has
var _ func(*lsm.Txn, lsm.IterOptions) *lsm.Iter = (*lsm.Txn).NewIter
var _ func(*lsm.Txn, lsm.Durability) error = (*lsm.Txn).Commit
var _ func(*lsm.Txn) = (*lsm.Txn).Discard
var _ lsm.Snapshot
var _ func(*lsm.Snapshot, []byte) (time.Time, error) = (*lsm.Snapshot).Expiry
var _ func(*lsm.Snapshot, []byte) (bool, error) = (*lsm.Snapshot).Has
var _ func(*lsm.Snapshot, [][]byte) ([][]byte, error) = (*lsm.Snapshot).MultiGet
var _ func(*lsm.Snapshot, []byte) ([]byte, error) = (*lsm.Snapshot).Get
var _ func(*lsm.Snapshot, []byte, []byte) ([]byte, error) = (*lsm.Snapshot).GetTo
var _ func(*lsm.Snapshot, lsm.IterOptions) *lsm.Iter = (*lsm.Snapshot).NewIter
var _ func(*lsm.Snapshot) error = (*lsm.Snapshot).Close
var _ lsm.IterOptions
var _ []byte = new(lsm.IterOptions).Lower
var _ []byte = new(lsm.IterOptions).Upper
var _ []byte = new(lsm.IterOptions).Prefix
var _ bool = new(lsm.IterOptions).KeysOnly
var _ bool = new(lsm.IterOptions).NoFill
var _ lsm.Iter
var _ func(*lsm.Iter) bool = (*lsm.Iter).First
var _ func(*lsm.Iter) bool = (*lsm.Iter).Last
var _ func(*lsm.Iter, []byte) bool = (*lsm.Iter).SeekGE
var _ func(*lsm.Iter, []byte) bool = (*lsm.Iter).SeekLT
var _ func(*lsm.Iter) bool = (*lsm.Iter).Next
var _ func(*lsm.Iter) bool = (*lsm.Iter).Prev
var _ func(*lsm.Iter) bool = (*lsm.Iter).Valid
var _ func(*lsm.Iter) []byte = (*lsm.Iter).Key
var _ func(*lsm.Iter) []byte = (*lsm.Iter).Value
var _ func(*lsm.Iter) error = (*lsm.Iter).Err
var _ func(*lsm.Iter) iter.Seq2[[]byte, []byte] = (*lsm.Iter).All
var _ func(*lsm.Iter) error = (*lsm.Iter).Close
var _ lsm.IngestOptions
var _ bool = new(lsm.IngestOptions).SkipChecksums
var _ lsm.Size
var _ uint64 = new(lsm.Size).Local
var _ uint64 = new(lsm.Size).Remote

const _ = lsm.MaxKeyBytes
const _ = lsm.MaxValueBytes
const _ = lsm.MaxBatchBytes
const _ = lsm.MaxTxnReadBytes

// "Monitoring and testing" in docs/engine.md, and lsm/events.go.

var _ lsm.Event
var _ lsm.EventKind = new(lsm.Event).Kind
var _ time.Time = new(lsm.Event).Time
var _ error = new(lsm.Event).Err
var _ bool = new(lsm.Event).Ended
var _ time.Duration = new(lsm.Event).Duration
var _ int = new(lsm.Event).FromLevel
var _ int = new(lsm.Event).ToLevel
var _ uint64 = new(lsm.Event).BytesRead
var _ uint64 = new(lsm.Event).BytesWritten
var _ int = new(lsm.Event).Dropped
var _ lsm.EventKind
var _ lsm.EventKind = lsm.EventFlush
var _ lsm.EventKind = lsm.EventCompaction
var _ lsm.EventKind = lsm.EventCorruption
var _ lsm.EventKind = lsm.EventWriteStall
var _ lsm.EventKind = lsm.EventDiskFull
var _ lsm.EventKind = lsm.EventDiskStall
var _ lsm.EventKind = lsm.EventWritesRejected
var _ lsm.Metrics
var _ [7]lsm.LevelMetrics = new(lsm.Metrics).Levels
var _ lsm.LevelMetrics = new(lsm.Metrics).ValueFiles
var _ int64 = new(lsm.Metrics).MemtableBytes
var _ int = new(lsm.Metrics).MemtablesFrozen
var _ uint64 = new(lsm.Metrics).Sequence
var _ int = new(lsm.Metrics).Snapshots
var _ = new(lsm.Metrics).Log
var _ = new(lsm.Metrics).Cache
var _ lsm.DiskMetrics = new(lsm.Metrics).Disk
var _ int64 = new(lsm.Metrics).OffHeapBytes
var _ int = new(lsm.Metrics).OpenFiles
var _ uint64 = new(lsm.Metrics).FileReopens
var _ uint64 = new(lsm.Metrics).FlushedBytes
var _ uint64 = new(lsm.Metrics).IngestedBytes
var _ uint64 = new(lsm.Metrics).Compactions
var _ uint64 = new(lsm.Metrics).CompactionMoves
var _ int = new(lsm.Metrics).CompactionsRunning
var _ uint64 = new(lsm.Metrics).CompactedReadBytes
var _ uint64 = new(lsm.Metrics).CompactedWrittenBytes
var _ uint64 = new(lsm.Metrics).CompactionDebtBytes
var _ uint64 = new(lsm.Metrics).GarbageBytes
var _ uint64 = new(lsm.Metrics).Stalls
var _ time.Duration = new(lsm.Metrics).StallTime
var _ time.Duration = new(lsm.Metrics).PaceTime
var _ lsm.TierMetrics = new(lsm.Metrics).Tier
var _ lsm.ScrubMetrics = new(lsm.Metrics).Scrub
var _ uint64 = new(lsm.Metrics).Corruptions
var _ int = new(lsm.Metrics).Damaged
var _ []string = new(lsm.Metrics).DamagedFiles
var _ string = new(lsm.Metrics).State
var _ error = new(lsm.Metrics).WriteError
var _ func(*lsm.Metrics) float64 = (*lsm.Metrics).WriteAmplification
var _ func(lsm.Metrics) string = lsm.Metrics.String
var _ uint64 = new(lsm.Metrics).Log.Records
var _ uint64 = new(lsm.Metrics).Log.Frames
var _ uint64 = new(lsm.Metrics).Log.Bytes
var _ uint64 = new(lsm.Metrics).Log.Padding
var _ uint64 = new(lsm.Metrics).Log.Syncs
var _ [16]uint64 = new(lsm.Metrics).Log.Groups
var _ uint64 = new(lsm.Metrics).Cache.Hits
var _ uint64 = new(lsm.Metrics).Cache.Misses
var _ uint64 = new(lsm.Metrics).Cache.Evictions
var _ int = new(lsm.Metrics).Cache.Blocks
var _ int64 = new(lsm.Metrics).Cache.UsedBytes
var _ int64 = new(lsm.Metrics).Cache.PinnedBytes
var _ int64 = new(lsm.Metrics).Cache.BudgetBytes
var _ lsm.LevelMetrics
var _ int = new(lsm.LevelMetrics).Tables
var _ uint64 = new(lsm.LevelMetrics).Bytes
var _ uint64 = new(lsm.LevelMetrics).Entries
var _ lsm.DiskMetrics
var _ int64 = new(lsm.DiskMetrics).CapacityBytes
var _ int64 = new(lsm.DiskMetrics).FreeBytes
var _ int64 = new(lsm.DiskMetrics).ReserveBytes
var _ int64 = new(lsm.DiskMetrics).AvailableBytes
var _ bool = new(lsm.DiskMetrics).IsFull
var _ uint64 = new(lsm.DiskMetrics).Refused
var _ float64 = new(lsm.DiskMetrics).GrowthBytesPerSecond
var _ time.Duration = new(lsm.DiskMetrics).Stalled
var _ string = new(lsm.DiskMetrics).StalledOp
var _ uint64 = new(lsm.DiskMetrics).Stalls
var _ lsm.TierMetrics
var _ int = new(lsm.TierMetrics).Tables
var _ uint64 = new(lsm.TierMetrics).Bytes
var _ uint64 = new(lsm.TierMetrics).LocalBytes
var _ int = new(lsm.TierMetrics).Waiting
var _ uint64 = new(lsm.TierMetrics).MovedOut
var _ uint64 = new(lsm.TierMetrics).MovedBack
var _ uint64 = new(lsm.TierMetrics).Deleted
var _ uint64 = new(lsm.TierMetrics).Requests
var _ uint64 = new(lsm.TierMetrics).Errors
var _ uint64 = new(lsm.TierMetrics).FetchedBytes
var _ bool = new(lsm.TierMetrics).IsAway
var _ string = new(lsm.TierMetrics).Error
var _ string = new(lsm.TierMetrics).Prefix
var _ lsm.ScrubMetrics
var _ uint64 = new(lsm.ScrubMetrics).Passes
var _ time.Duration = new(lsm.ScrubMetrics).LastPass
var _ uint64 = new(lsm.ScrubMetrics).Bytes
var _ uint64 = new(lsm.ScrubMetrics).Damages
var _ uint64 = new(lsm.ScrubMetrics).Healed
var _ int64 = new(lsm.ScrubMetrics).BytesLeft
var _ int64 = new(lsm.ScrubMetrics).BytesTotal
var _ lsm.ScrubReport
var _ int = new(lsm.ScrubReport).Files
var _ int64 = new(lsm.ScrubReport).Bytes
var _ time.Duration = new(lsm.ScrubReport).Took
var _ int = new(lsm.ScrubReport).Found
var _ int = new(lsm.ScrubReport).Healed
var _ []lsm.Damage = new(lsm.ScrubReport).Damages
var _ lsm.Damage
var _ string = new(lsm.Damage).File
var _ int64 = new(lsm.Damage).Offset
var _ string = new(lsm.Damage).Reason
var _ bool = new(lsm.Damage).Healed
var _ func(context.Context, vfs.FS, string, string, lsm.SalvageOptions) (*lsm.SalvageReport, error) = lsm.Salvage
var _ lsm.SalvageOptions
var _ lsm.SalvageReport
var _ string = new(lsm.SalvageReport).Manifest
var _ int = new(lsm.SalvageReport).Tables
var _ int = new(lsm.SalvageReport).Segments
var _ uint64 = new(lsm.SalvageReport).Entries
var _ int = new(lsm.SalvageReport).Records
var _ uint64 = new(lsm.SalvageReport).Keys
var _ []lsm.Loss = new(lsm.SalvageReport).Losses
var _ uint64 = new(lsm.SalvageReport).LostEntries
var _ []lsm.CorruptError = new(lsm.SalvageReport).Notes
var _ lsm.Loss
var _ string = new(lsm.Loss).File
var _ int64 = new(lsm.Loss).Offset
var _ string = new(lsm.Loss).Reason
var _ []byte = new(lsm.Loss).From
var _ []byte = new(lsm.Loss).To
var _ uint64 = new(lsm.Loss).Entries
var _ = new(lsm.Loss).FirstSeq
var _ = new(lsm.Loss).LastSeq
var _ uint64 = new(lsm.Loss).MayBeOld

// The errors that these calls return.

var _ error = lsm.ErrNotFound
var _ error = lsm.ErrClosed
var _ error = lsm.ErrLocked
var _ error = lsm.ErrReadOnly
var _ error = lsm.ErrInDoubt
var _ error = lsm.ErrDiskFull
var _ error = lsm.ErrDiskStalled
var _ error = lsm.ErrSuspended
var _ error = lsm.ErrConflict
var _ error = lsm.ErrTxnDone
var _ error = lsm.ErrTxnReadOnly
var _ error = lsm.ErrTxnTooLarge
var _ error = lsm.ErrIterOpen
var _ error = lsm.ErrTooLate
var _ error = lsm.ErrFormat
var _ error = lsm.ErrNoTier
var _ error = lsm.ErrTierAway
var _ error = lsm.ErrOverlap
var _ error = lsm.ErrNotExternal
var _ error = lsm.ErrRestoring
var _ error = lsm.ErrNothingSalvaged
var _ lsm.CorruptError
var _ string = new(lsm.CorruptError).File
var _ int64 = new(lsm.CorruptError).Offset
var _ string = new(lsm.CorruptError).Reason
var _ func(*lsm.CorruptError) string = (*lsm.CorruptError).Error
var _ lsm.RangeError
var _ []byte = new(lsm.RangeError).Lower
var _ []byte = new(lsm.RangeError).Upper
var _ func(*lsm.RangeError) string = (*lsm.RangeError).Error
var _ lsm.KeySizeError
var _ int = new(lsm.KeySizeError).Bytes
var _ int = new(lsm.KeySizeError).Max
var _ func(*lsm.KeySizeError) string = (*lsm.KeySizeError).Error
var _ lsm.ValueSizeError
var _ int = new(lsm.ValueSizeError).Bytes
var _ int = new(lsm.ValueSizeError).Max
var _ func(*lsm.ValueSizeError) string = (*lsm.ValueSizeError).Error
var _ lsm.BatchSizeError
var _ int = new(lsm.BatchSizeError).Bytes
var _ func(*lsm.BatchSizeError) string = (*lsm.BatchSizeError).Error

// docs/reference/engine-migration.md and docs/stability.md.

var _ func([]byte, []byte) []byte = kv.AppendPrefixEnd
var _ compaction.Config
var _ uint64 = new(compaction.Config).BaseBytes
var _ uint64 = new(compaction.Config).TableBytes
var _ int = new(compaction.Config).Multiplier
var _ int = new(compaction.Config).LevelZeroTrigger

// "Loading sorted data" in docs/engine.md, and lsm/ingest/builder.go.

var _ func(string, ingest.Options) (*ingest.Builder, error) = ingest.NewBuilder
var _ ingest.Options
var _ vfs.FS = new(ingest.Options).FS
var _ int64 = new(ingest.Options).TableBytes
var _ int = new(ingest.Options).BlockBytes
var _ int = new(ingest.Options).FilterBitsPerKey
var _ lsm.Compression = new(ingest.Options).Compression
var _ ingest.Builder
var _ func(*ingest.Builder, []byte, []byte) error = (*ingest.Builder).Put
var _ func(*ingest.Builder, []byte) error = (*ingest.Builder).Delete
var _ func(*ingest.Builder) ([]string, error) = (*ingest.Builder).Finish
var _ func(*ingest.Builder) = (*ingest.Builder).Abort
var _ error = ingest.ErrOrder
var _ error = ingest.ErrFinished

// "Backups and tiering" in docs/engine.md, lsm/backup/example_test.go and lsm/tier/example_test.go.

var _ tier.Object
var _ string = new(tier.Object).Name
var _ int64 = new(tier.Object).Size
var _ time.Time = new(tier.Object).Written
var _ bool = new(tier.Object).Archived
var _ tier.Store
var _ tier.Store = interface {
	Close() error
	Delete(context.Context, string) error
	List(context.Context, string) iter.Seq2[tier.Object, error]
	Put(context.Context, string, io.ReaderAt, int64) error
	ReadAt(context.Context, string, []byte, int64) error
	Size(context.Context, string) (int64, error)
}(nil) // a program implements it, so it may gain no method
var _ func(tier.Store) error = tier.Store.Close
var _ func(tier.Store, context.Context, string) error = tier.Store.Delete
var _ func(tier.Store, context.Context, string) iter.Seq2[tier.Object, error] = tier.Store.List
var _ func(tier.Store, context.Context, string, io.ReaderAt, int64) error = tier.Store.Put
var _ func(tier.Store, context.Context, string, []byte, int64) error = tier.Store.ReadAt
var _ func(tier.Store, context.Context, string) (int64, error) = tier.Store.Size
var _ func(string) (*tier.Dir, error) = tier.OpenDir
var _ tier.Dir
var _ func(*tier.Dir) string = (*tier.Dir).String
var _ func(*tier.Dir, context.Context, string, io.ReaderAt, int64) error = (*tier.Dir).Put
var _ func(*tier.Dir, context.Context, string, []byte, int64) error = (*tier.Dir).ReadAt
var _ func(*tier.Dir, context.Context, string) (int64, error) = (*tier.Dir).Size
var _ func(*tier.Dir, context.Context, string) iter.Seq2[tier.Object, error] = (*tier.Dir).List
var _ func(*tier.Dir, context.Context, string) error = (*tier.Dir).Delete
var _ func(*tier.Dir) error = (*tier.Dir).Close
var _ error = tier.ErrAway
var _ error = tier.ErrNotFound
var _ error = tier.ErrArchived
var _ func(string) (tier.Store, error) = tierurl.Open
var _ func(context.Context, tier.Store, *lsm.DB, *backup.Progress) (*backup.Part, error) = backup.SaveDB
var _ func(context.Context, tier.Store, *backup.Part, string, *backup.Progress) error = backup.Restore
var _ func(context.Context, tier.Store) ([]backup.Backup, error) = backup.List
var _ func(context.Context, tier.Store, *backup.Part, *backup.Progress) ([]backup.Damage, error) = backup.Verify
var _ func(context.Context, tier.Store, int) (backup.Pruned, error) = backup.Prune
var _ backup.Backup
var _ time.Time = new(backup.Backup).Moment
var _ []backup.Part = new(backup.Backup).Parts
var _ func(*backup.Backup) int64 = (*backup.Backup).Bytes
var _ func(*backup.Backup) []string = (*backup.Backup).Missing
var _ backup.Part
var _ time.Time = new(backup.Part).Moment
var _ string = new(backup.Part).Node
var _ int = new(backup.Part).Count
var _ int64 = new(backup.Part).Bytes
var _ backup.Progress
var _ *atomic.Int64 = &new(backup.Progress).Total
var _ *atomic.Int64 = &new(backup.Progress).Done
var _ *atomic.Int64 = &new(backup.Progress).Sent
var _ backup.Pruned
var _ int = new(backup.Pruned).Kept
var _ int = new(backup.Pruned).GivenUp
var _ int = new(backup.Pruned).Deleted
var _ int64 = new(backup.Pruned).Freed
var _ int64 = new(backup.Pruned).Waiting
var _ backup.Damage
var _ = new(backup.Damage).File
var _ string = new(backup.Damage).Reason
var _ error = backup.ErrFormat

// docs/engine.md, reference/engine-migration.md ("your own vfs.FS"), reference/limits.md and lsm/vfs/example_test.go.

var _ vfs.File
var _ vfs.File = interface {
	Close() error
	ReadAt([]byte, int64) (int, error)
	Size() (int64, error)
	Sync() error
	Truncate(int64) error
	WriteAt([]byte, int64) (int, error)
}(nil) // a program implements it, so it may gain no method
var _ func(vfs.File) error = vfs.File.Close
var _ func(vfs.File, []byte, int64) (int, error) = vfs.File.ReadAt
var _ func(vfs.File) (int64, error) = vfs.File.Size
var _ func(vfs.File) error = vfs.File.Sync
var _ func(vfs.File, int64) error = vfs.File.Truncate
var _ func(vfs.File, []byte, int64) (int, error) = vfs.File.WriteAt
var _ vfs.FS
var _ vfs.FS = interface {
	Create(string) (vfs.File, error)
	Link(string, string) error
	List(string) ([]string, error)
	Lock(string) (io.Closer, error)
	MkdirAll(string) error
	Open(string) (vfs.File, error)
	OpenReadWrite(string) (vfs.File, error)
	Remove(string) error
	Rename(string, string) error
	Size(string) (int64, error)
	SyncDir(string) error
}(nil) // a program implements it, so it may gain no method
var _ func(vfs.FS, string) (vfs.File, error) = vfs.FS.Create
var _ func(vfs.FS, string, string) error = vfs.FS.Link
var _ func(vfs.FS, string) ([]string, error) = vfs.FS.List
var _ func(vfs.FS, string) (io.Closer, error) = vfs.FS.Lock
var _ func(vfs.FS, string) error = vfs.FS.MkdirAll
var _ func(vfs.FS, string) (vfs.File, error) = vfs.FS.Open
var _ func(vfs.FS, string) (vfs.File, error) = vfs.FS.OpenReadWrite
var _ func(vfs.FS, string) error = vfs.FS.Remove
var _ func(vfs.FS, string, string) error = vfs.FS.Rename
var _ func(vfs.FS, string) (int64, error) = vfs.FS.Size
var _ func(vfs.FS, string) error = vfs.FS.SyncDir
var _ vfs.FS = vfs.OS
var _ error = vfs.ErrLocked
var _ func() *vfs.Mem = vfs.NewMem
var _ func() *vfs.Mem = vfs.NewWindowsMem
var _ vfs.Mem
var _ func(*vfs.Mem, *rand.Rand, vfs.CrashMode) *vfs.Mem = (*vfs.Mem).Crash
var _ func(*vfs.Mem, string) (vfs.File, error) = (*vfs.Mem).Create
var _ func(*vfs.Mem, string, string) error = (*vfs.Mem).Link
var _ func(*vfs.Mem, string) ([]string, error) = (*vfs.Mem).List
var _ func(*vfs.Mem, string) (io.Closer, error) = (*vfs.Mem).Lock
var _ func(*vfs.Mem, string) error = (*vfs.Mem).MkdirAll
var _ func(*vfs.Mem, string) (vfs.File, error) = (*vfs.Mem).Open
var _ func(*vfs.Mem, string) (vfs.File, error) = (*vfs.Mem).OpenReadWrite
var _ func(*vfs.Mem, string) error = (*vfs.Mem).Remove
var _ func(*vfs.Mem, string, string) error = (*vfs.Mem).Rename
var _ func(*vfs.Mem, string) (int64, error) = (*vfs.Mem).Size
var _ func(*vfs.Mem, string) error = (*vfs.Mem).SyncDir
var _ func(*vfs.Mem, string) ([]byte, error) = (*vfs.Mem).ReadFile
var _ func(*vfs.Mem, string, []byte) error = (*vfs.Mem).WriteFile
var _ func(*vfs.Mem, string, int64, byte) error = (*vfs.Mem).FlipByte
var _ func(*vfs.Mem, int64) = (*vfs.Mem).SetCapacity
var _ vfs.CrashMode
var _ [15]vfs.CrashMode = vfs.CrashModes
var _ vfs.CrashMode = vfs.KeepNone
var _ vfs.CrashMode = vfs.KeepAll
var _ vfs.CrashMode = vfs.KeepOne
var _ vfs.CrashMode = vfs.Random
var _ vfs.CrashMode = vfs.Torn
var _ vfs.CrashMode = vfs.Garbage
var _ vfs.CrashMode = vfs.LoseContent
var _ vfs.CrashMode = vfs.LoseEarly
var _ vfs.CrashMode = vfs.LoseFiles
var _ vfs.CrashMode = vfs.LoseLate
var _ vfs.CrashMode = vfs.LoseNames
var _ vfs.CrashMode = vfs.LoseNewest
var _ vfs.CrashMode = vfs.LoseOne
var _ vfs.CrashMode = vfs.LoseRemovals
var _ vfs.CrashMode = vfs.LoseSizes
var _ func(vfs.FS, func(vfs.Op) error) *vfs.Fault = vfs.NewFault
var _ vfs.Fault
var _ func(*vfs.Fault, string) (vfs.File, error) = (*vfs.Fault).Create
var _ vfs.Op
var _ vfs.OpKind = new(vfs.Op).Kind
var _ string = new(vfs.Op).Name
var _ string = new(vfs.Op).NewName
var _ int64 = new(vfs.Op).Off
var _ int64 = new(vfs.Op).Len
var _ uint64 = new(vfs.Op).N
var _ func(vfs.Op) string = vfs.Op.String
var _ vfs.OpKind
var _ func(vfs.OpKind) string = vfs.OpKind.String
var _ func(vfs.OpKind) bool = vfs.OpKind.Writes
var _ vfs.OpKind = vfs.OpClose
var _ vfs.OpKind = vfs.OpCreate
var _ vfs.OpKind = vfs.OpFileSize
var _ vfs.OpKind = vfs.OpLink
var _ vfs.OpKind = vfs.OpList
var _ vfs.OpKind = vfs.OpLock
var _ vfs.OpKind = vfs.OpMkdirAll
var _ vfs.OpKind = vfs.OpOpen
var _ vfs.OpKind = vfs.OpOpenReadWrite
var _ vfs.OpKind = vfs.OpReadAt
var _ vfs.OpKind = vfs.OpRemove
var _ vfs.OpKind = vfs.OpRename
var _ vfs.OpKind = vfs.OpSize
var _ vfs.OpKind = vfs.OpSync
var _ vfs.OpKind = vfs.OpSyncDir
var _ vfs.OpKind = vfs.OpTruncate
var _ vfs.OpKind = vfs.OpUnlock
var _ vfs.OpKind = vfs.OpWriteAt
var _ func(int, error) error = vfs.ShortWrite

// "Connecting" in docs/go.md.

var _ func(context.Context, string) (*client.ClusterClient, error) = connect.Dial
var _ connect.Config
var _ []string = new(connect.Config).Addrs
var _ string = new(connect.Config).TLSDir
var _ string = new(connect.Config).Cert
var _ string = new(connect.Config).Pin
var _ string = new(connect.Config).KnownNodes
var _ string = new(connect.Config).Token
var _ string = new(connect.Config).TokenFile
var _ time.Duration = new(connect.Config).Timeout
var _ string = new(connect.Config).Zone
var _ func(connect.Config, context.Context) (*client.ClusterClient, error) = connect.Config.Dial
var _ func(connect.Config) (netquic.Options, error) = connect.Config.TLSOptions

// docs/go.md, changes.md, consistency.md, reference/further-guarantees.md and replication/client/doc.go.

var _ client.ClusterClient
var _ time.Duration = new(client.ClusterClient).Timeout
var _ time.Duration = new(client.ClusterClient).UnavailableTimeout
var _ string = new(client.ClusterClient).Zone
var _ func(*client.ClusterClient, context.Context, []client.Write, func(i int, w client.Written, err error)) = (*client.ClusterClient).PutEach
var _ func(*client.ClusterClient, context.Context, [][]byte, client.ReadOptions) ([]client.Values, error) = (*client.ClusterClient).GetAll
var _ func(*client.ClusterClient, context.Context, [][]byte, client.ReadOptions, func(i int, v client.Values, err error)) = (*client.ClusterClient).GetEach
var _ func(*client.ClusterClient, context.Context, []byte, []byte, client.Condition, client.WriteOptions) (client.Written, error) = (*client.ClusterClient).PutIf
var _ func(*client.ClusterClient, context.Context, []byte, client.Condition) error = (*client.ClusterClient).DeleteIf
var _ func(*client.ClusterClient, context.Context, []byte, client.Condition, client.WriteOptions) error = (*client.ClusterClient).DeleteIfWith
var _ func(*client.ClusterClient, context.Context, []byte, int64, client.WriteOptions) (int64, error) = (*client.ClusterClient).Add
var _ func(*client.ClusterClient, context.Context, []byte, func(old []byte) ([]byte, error)) (client.Written, error) = (*client.ClusterClient).Update
var _ func(*client.ClusterClient, context.Context, []byte, func(old []byte) ([]byte, error), client.WriteOptions) (client.Written, error) = (*client.ClusterClient).UpdateWith
var _ func(*client.ClusterClient) error = (*client.ClusterClient).Close
var _ func(*client.ClusterClient, context.Context, []byte, client.ReadOptions) (client.Values, error) = (*client.ClusterClient).Get
var _ func(*client.ClusterClient, context.Context, []byte, []byte, client.WriteOptions) (client.Written, error) = (*client.ClusterClient).Put
var _ func(*client.ClusterClient, context.Context, []byte, client.WriteOptions) (client.Written, error) = (*client.ClusterClient).Delete
var _ func(*client.ClusterClient, context.Context, *client.Batch, client.WriteOptions) (client.Written, error) = (*client.ClusterClient).Apply
var _ func(*client.ClusterClient, context.Context, []byte) (client.Explanation, error) = (*client.ClusterClient).Explain
var _ func(*client.ClusterClient, context.Context) (client.Ring, error) = (*client.ClusterClient).Ring
var _ func(*client.ClusterClient, context.Context, []byte, []byte, int, client.ReadOptions, func(key []byte, values [][]byte) error) error = (*client.ClusterClient).Scan
var _ func(*client.ClusterClient, context.Context, []byte, []byte, int, client.ReadOptions, func(key []byte, v client.Values) error) error = (*client.ClusterClient).ScanValues
var _ func(*client.ClusterClient, context.Context, []ring.Partition, []byte, []byte, int, client.ReadOptions, func(key []byte, v client.Values) error) error = (*client.ClusterClient).ScanPartitions
var _ func(*client.ClusterClient, context.Context, []client.Pair) ([]int, error) = (*client.ClusterClient).CompareAll
var _ func(*client.ClusterClient, context.Context, []byte, []byte, client.WriteOptions) (int, error) = (*client.ClusterClient).DeleteRange
var _ func(*client.ClusterClient, context.Context, []byte, []byte, client.WriteOptions, func(keys [][]byte) error) (int, error) = (*client.ClusterClient).DeleteRangeFunc
var _ func(*client.ClusterClient, context.Context, []byte, client.WriteOptions) (client.Written, error) = (*client.ClusterClient).Expire
var _ = (*client.ClusterClient).Members
var _ func(*client.ClusterClient, context.Context, []client.Pair, client.WriteOptions, func(i int)) error = (*client.ClusterClient).PutAll
var _ func(*client.ClusterClient, context.Context, []byte, []byte, []byte, int, client.ReadOptions, func(key []byte, v client.Values) error) ([]byte, error) = (*client.ClusterClient).ScanPage
var _ func(*client.ClusterClient, context.Context, []byte, int, client.ReadOptions, func(key []byte, values [][]byte) error) error = (*client.ClusterClient).ScanPrefix
var _ func(*client.ClusterClient, context.Context, client.Txn) (client.TxnResult, error) = (*client.ClusterClient).Transact
var _ func(*client.ClusterClient) client.Users = (*client.ClusterClient).Users
var _ func(*client.ClusterClient, context.Context, []byte, []byte, func(client.Changes) error) error = (*client.ClusterClient).Watch
var _ func(*client.ClusterClient, context.Context, []byte, []byte, time.Duration) (client.Changes, error) = (*client.ClusterClient).NextChanges
var _ func(*client.ClusterClient, context.Context, []byte, []byte) ([]byte, []ring.Partition, error) = (*client.ClusterClient).CheckLoss
var _ client.ReadOptions
var _ client.Level = new(client.ReadOptions).Level
var _ bool = new(client.ReadOptions).Strict
var _ bool = new(client.ReadOptions).Detail
var _ bool = new(client.ReadOptions).Reverse
var _ client.WriteOptions
var _ client.Level = new(client.WriteOptions).Level
var _ bool = new(client.WriteOptions).Strict
var _ client.Durability = new(client.WriteOptions).Durability
var _ []byte = new(client.WriteOptions).Context
var _ time.Duration = new(client.WriteOptions).TTL
var _ time.Time = new(client.WriteOptions).Expires
var _ string = new(client.WriteOptions).IdempotencyKey
var _ client.Values
var _ [][]byte = new(client.Values).All
var _ []time.Time = new(client.Values).Expires
var _ []byte = new(client.Values).Context
var _ []client.NodeID = new(client.Values).Nodes
var _ uint64 = new(client.Values).Version
var _ uint64 = new(client.Values).Revision
var _ time.Time = new(client.Values).ReadAt
var _ time.Duration = new(client.Values).TTL
var _ client.Written
var _ []byte = new(client.Written).Context
var _ []client.NodeID = new(client.Written).Nodes
var _ uint64 = new(client.Written).Version
var _ client.Pair
var _ []byte = new(client.Pair).Key
var _ []byte = new(client.Pair).Value
var _ time.Time = new(client.Pair).Expires
var _ client.Write
var _ []byte = new(client.Write).Key
var _ []byte = new(client.Write).Value
var _ client.WriteOptions = new(client.Write).Options
var _ client.Level
var _ client.Level = client.Quorum
var _ client.Level = client.One
var _ client.Level = client.Two
var _ client.Level = client.All
var _ client.Durability
var _ client.Durability = client.Sync
var _ client.Durability = client.Async
var _ client.Durability = client.NoSync
var _ client.Batch
var _ func(*client.Batch, []byte, []byte) = (*client.Batch).Put
var _ func(*client.Batch, []byte) = (*client.Batch).Delete
var _ func(*client.Batch) = (*client.Batch).Reset
var _ func(*client.Batch) int = (*client.Batch).Len
var _ func(*client.Batch) int = (*client.Batch).Bytes
var _ client.Condition
var _ client.Condition = client.IfAbsent
var _ client.Condition = client.IfPresent
var _ func([]byte) client.Condition = client.IfValue
var _ func(uint64) client.Condition = client.IfVersion
var _ func(uint64) client.Condition = client.IfRevision
var _ func(int64) client.Condition = client.IfAtLeast
var _ func(int64) client.Condition = client.IfAtMost
var _ client.Txn
var _ []client.Check = new(client.Txn).Checks
var _ [][]byte = new(client.Txn).Reads
var _ []client.TxnWrite = new(client.Txn).Writes
var _ bool = new(client.Txn).Hold
var _ string = new(client.Txn).IdempotencyKey
var _ client.Check
var _ []byte = new(client.Check).Key
var _ client.Condition = new(client.Check).If
var _ client.TxnWrite
var _ []byte = new(client.TxnWrite).Key
var _ []byte = new(client.TxnWrite).Value
var _ bool = new(client.TxnWrite).Delete
var _ bool = new(client.TxnWrite).Add
var _ int64 = new(client.TxnWrite).By
var _ time.Duration = new(client.TxnWrite).TTL
var _ time.Time = new(client.TxnWrite).Expires
var _ client.TxnResult
var _ []client.KeyState = new(client.TxnResult).Reads
var _ []client.KeyState = new(client.TxnResult).Writes
var _ time.Time = new(client.TxnResult).Time
var _ client.KeyState
var _ []byte = new(client.KeyState).Value
var _ uint64 = new(client.KeyState).Version
var _ uint64 = new(client.KeyState).Revision
var _ time.Time = new(client.KeyState).Expires
var _ client.Changes
var _ []ring.Partition = new(client.Changes).Reset
var _ []client.Change = new(client.Changes).Keys
var _ []byte = new(client.Changes).Cursor
var _ bool = new(client.Changes).IsCurrent
var _ string = new(client.Changes).Source
var _ error = new(client.Changes).Obstacle
var _ client.Change
var _ []byte = new(client.Change).Key
var _ ring.Partition = new(client.Change).Partition
var _ client.Values = new(client.Change).Values
var _ client.NodeID
var _ client.Users
var _ = client.Users.Change
var _ = client.Users.Add
var _ func(client.Users, context.Context, string, time.Duration) (string, error) = client.Users.Rotate
var _ = client.Users.List
var _ = client.Users.Get
var _ = client.Users.WhoAmI
var _ client.Explanation

// "Requests to one node" in docs/go.md.

var _ func(client.Caller, error) *client.Client = client.NewClient
var _ client.Caller
var _ client.Client
var _ func(*client.Client) error = (*client.Client).Close
var _ func(*client.Client, context.Context, []byte, []byte) ([]byte, error) = (*client.Client).Get
var _ func(*client.Client, context.Context, []byte, []byte, client.Durability) error = (*client.Client).Put
var _ func(*client.Client, context.Context, []byte, client.Durability) error = (*client.Client).Delete
var _ func(*client.Client, context.Context, *client.Batch, client.Durability) error = (*client.Client).Apply
var _ func(*client.Client, context.Context) error = (*client.Client).Ping
var _ func(*client.Client, context.Context) error = (*client.Client).Flush
var _ func(*client.Client, context.Context, []byte, []byte) error = (*client.Client).Compact
var _ func(*client.Client, context.Context, string) error = (*client.Client).Checkpoint
var _ func(*client.Client, context.Context, string, time.Time) (json.RawMessage, error) = (*client.Client).Backup
var _ func(*client.Client, context.Context) (client.ScrubReport, error) = (*client.Client).Scrub
var _ func(*client.Client, context.Context) (client.Ring, error) = (*client.Client).Ring
var _ func(*client.Client, context.Context) (json.RawMessage, error) = (*client.Client).Status
var _ func(*client.Client, context.Context, []byte, []byte, int, func(key []byte, value []byte) error) error = (*client.Client).Scan
var _ func(*client.Client, context.Context, []byte, []byte, int, func(key []byte) error) error = (*client.Client).ScanKeys
var _ func(*client.Client, context.Context, []byte, int, func(key []byte, value []byte) error) error = (*client.Client).ScanPrefix
var _ func(*client.Client) client.Users = (*client.Client).Users
var _ client.ScrubReport
var _ func(string, netquic.Options) (*netquic.Client, error) = netquic.NewClient
var _ netquic.Client
var _ func(*netquic.Client) error = (*netquic.Client).Close
var _ netquic.Options
var _ string = new(netquic.Options).KnownServers
var _ netquic.Pin = new(netquic.Options).Pin
var _ = new(netquic.Options).Authority
var _ = new(netquic.Options).ClientCert
var _ string = new(netquic.Options).Token
var _ time.Duration = new(netquic.Options).CallTimeout
var _ netquic.Pin
var _ error = netquic.ErrInDoubt
var _ error = netquic.ErrOverloaded
var _ error = netquic.ErrCertRefused
var _ error = netquic.ErrWrongProtocol
var _ netquic.CallError
var _ func(*netquic.CallError) string = (*netquic.CallError).Error
var _ netquic.PinMismatchError
var _ func(*netquic.PinMismatchError) string = (*netquic.PinMismatchError).Error
var _ netquic.UnknownServerError
var _ func(*netquic.UnknownServerError) string = (*netquic.UnknownServerError).Error
var _ netquic.CertError
var _ func(*netquic.CertError) string = (*netquic.CertError).Error

// The errors that replication/client/doc.go lists.

var _ error = client.ErrInDoubt
var _ error = client.ErrNotFound
var _ error = client.ErrClosed
var _ error = client.ErrOverloaded
var _ error = client.ErrDraining
var _ error = client.ErrDiskFull
var _ error = client.ErrSuspended
var _ error = client.ErrReadOnly
var _ error = client.ErrClock
var _ error = client.ErrUnauthenticated
var _ error = client.ErrDenied
var _ error = client.ErrCondition
var _ error = client.ErrNotLinearizable
var _ error = client.ErrTooManySiblings
var _ error = client.ErrBadRequest
var _ error = client.ErrCrossTag
var _ error = client.ErrTxnTooLarge
var _ error = client.ErrTxnUnsupported
var _ error = client.ErrNoNumber
var _ error = client.ErrOverflow
var _ error = client.ErrIdempotencyKeyReused
var _ error = client.ErrFuture
var _ error = client.ErrOtherCluster
var _ error = client.ErrNoCluster
var _ error = client.ErrBadCursor
var _ error = client.ErrDataLost
var _ client.ConditionError
var _ func(*client.ConditionError) string = (*client.ConditionError).Error
var _ client.CheckError
var _ int = new(client.CheckError).Index
var _ []byte = new(client.CheckError).Key
var _ client.TxnResult = new(client.CheckError).TxnResult
var _ func(*client.CheckError) string = (*client.CheckError).Error
var _ func(*client.CheckError) error = (*client.CheckError).Unwrap
var _ client.InDoubtError
var _ int = new(client.InDoubtError).Need
var _ int = new(client.InDoubtError).Got
var _ func(*client.InDoubtError) string = (*client.InDoubtError).Error
var _ func(*client.InDoubtError) error = (*client.InDoubtError).Unwrap
var _ client.UnavailableError
var _ int = new(client.UnavailableError).Need
var _ int = new(client.UnavailableError).Got
var _ func(*client.UnavailableError) string = (*client.UnavailableError).Error
var _ client.EpochError
var _ uint64 = new(client.EpochError).Have
var _ uint64 = new(client.EpochError).Want
var _ func(*client.EpochError) string = (*client.EpochError).Error
var _ client.RemoteError
var _ string = new(client.RemoteError).Text
var _ error = new(client.RemoteError).Sentinel
var _ func(*client.RemoteError) string = (*client.RemoteError).Error
var _ func(*client.RemoteError) error = (*client.RemoteError).Unwrap
var _ client.BatchError
var _ string = new(client.BatchError).Reason
var _ func(*client.BatchError) string = (*client.BatchError).Error
var _ func(*client.BatchError) error = (*client.BatchError).Unwrap
var _ client.ExpiryError
var _ string = new(client.ExpiryError).Reason
var _ func(*client.ExpiryError) string = (*client.ExpiryError).Error
var _ func(*client.ExpiryError) error = (*client.ExpiryError).Unwrap
var _ client.SeveralError
var _ int = new(client.SeveralError).Values
var _ func(*client.SeveralError) string = (*client.SeveralError).Error
var _ client.KeySizeError
var _ int = new(client.KeySizeError).Bytes
var _ int = new(client.KeySizeError).Max
var _ func(*client.KeySizeError) string = (*client.KeySizeError).Error
var _ client.ValueSizeError
var _ int = new(client.ValueSizeError).Bytes
var _ int = new(client.ValueSizeError).Max
var _ func(*client.ValueSizeError) string = (*client.ValueSizeError).Error
var _ client.BatchSizeError
var _ int = new(client.BatchSizeError).Bytes
var _ func(*client.BatchSizeError) string = (*client.BatchSizeError).Error
var _ client.ApplySizeError
var _ int = new(client.ApplySizeError).Bytes
var _ func(*client.ApplySizeError) string = (*client.ApplySizeError).Error
var _ client.CorruptError
var _ string = new(client.CorruptError).File
var _ int64 = new(client.CorruptError).Offset
var _ string = new(client.CorruptError).Reason
var _ func(*client.CorruptError) string = (*client.CorruptError).Error

// docs/changes.md and docs/stability.md.

var _ func([]byte) ring.Partition = ring.PartitionOf
var _ ring.Partition

const _ = ring.Partitions

// "Embedding a node" in docs/go.md, and replication/server/example_test.go.

var _ func(context.Context, server.Config) (*server.Server, error) = server.Open
var _ server.Config
var _ string = new(server.Config).Dir
var _ string = new(server.Config).Listen
var _ string = new(server.Config).ID
var _ string = new(server.Config).TLSDir
var _ string = new(server.Config).TLSHosts
var _ string = new(server.Config).Join
var _ string = new(server.Config).Replace
var _ string = new(server.Config).Cluster
var _ string = new(server.Config).Advertise
var _ string = new(server.Config).AdvertiseClients
var _ string = new(server.Config).Zone
var _ int = new(server.Config).Weight
var _ int = new(server.Config).Replicas
var _ string = new(server.Config).Buckets
var _ *uint64 = new(server.Config).MaxFeatureLevel
var _ bool = new(server.Config).Secure
var _ bool = new(server.Config).InsecureAnyClient
var _ time.Duration = new(server.Config).DrainTimeout
var _ *slog.Logger = new(server.Config).Logger
var _ int64 = new(server.Config).Memory
var _ lsm.Options = new(server.Config).Engine
var _ server.Hooks = new(server.Config).Hooks
var _ server.Server
var _ func(*server.Server, context.Context) error = (*server.Server).Run
var _ func(*server.Server) error = (*server.Server).Close
var _ func(*server.Server) string = (*server.Server).Addr
var _ func(*server.Server) replication.Status = (*server.Server).Status
var _ func(*server.Server) *client.ClusterClient = (*server.Server).Client
var _ server.ConfigError
var _ error = new(server.ConfigError).Err
var _ string = new(server.ConfigError).Hint
var _ func(*server.ConfigError) string = (*server.ConfigError).Error
var _ func(*server.ConfigError) error = (*server.ConfigError).Unwrap
var _ server.Hooks
var _ func(ctx context.Context, addr string) error = new(server.Hooks).BeforeJoin
var _ func(ctx context.Context, c server.Components) error = new(server.Hooks).Opened
var _ func() = new(server.Hooks).Serving
var _ func(ctx context.Context) = new(server.Hooks).Background
var _ func(pin netquic.Pin) = new(server.Hooks).KeyChanged
var _ func(ctx context.Context) = new(server.Hooks).Draining
var _ func() error = new(server.Hooks).Closing
var _ server.Components
var _ server.Config = new(server.Components).Config
var _ string = new(server.Components).Addr
var _ netquic.Pin = new(server.Components).Pin

const _ = server.DefaultListen
const _ = server.MinMemory

var _ error = server.ErrClosed
var _ error = server.ErrNoTLS
var _ client.ClusterMembers
var _ []client.MemberState = new(client.ClusterMembers).Members
var _ int = new(client.ClusterMembers).Replicas
var _ uint64 = new(client.ClusterMembers).Epoch
var _ bool = new(client.ClusterMembers).Paused
var _ = new(client.ClusterMembers).Progress
var _ int = new(client.ClusterMembers).Progress.Partitions
var _ client.MemberState
var _ client.NodeID = new(client.MemberState).ID
var _ string = new(client.MemberState).Addr
var _ string = new(client.MemberState).ClientAddr
var _ string = new(client.MemberState).Zone
var _ int = new(client.MemberState).Weight
var _ string = new(client.MemberState).State
var _ string = new(client.MemberState).Alive
var _ int = new(client.MemberState).Partitions
var _ int64 = new(client.MemberState).Bytes
var _ bool = new(client.MemberState).Voter
var _ bool = new(client.MemberState).DiskFull
var _ client.Ring
var _ client.NodeID = new(client.Ring).Self
var _ []client.RingMember = new(client.Ring).Members
var _ int = new(client.Ring).Replicas
var _ uint64 = new(client.Ring).Epoch
var _ string = new(client.Ring).Cluster
var _ client.RingMember
var _ client.NodeID = new(client.RingMember).ID
var _ string = new(client.RingMember).Addr
var _ string = new(client.RingMember).Zone
var _ string = new(client.RingMember).State
var _ bool = new(client.RingMember).Connected
var _ replication.Status
var _ string = new(replication.Status).Version
var _ time.Time = new(replication.Status).Time
var _ float64 = new(replication.Status).UptimeSeconds
var _ bool = new(replication.Status).Draining
var _ map[string]uint64 = new(replication.Status).Requests
var _ lsm.Metrics = new(replication.Status).Engine
var _ *int64 = new(replication.Status).DiskFreeBytes
var _ *client.Ring = new(replication.Status).Cluster

// "Checkpoints" in docs/reference/limits.md.

var _ func(*lsm.DB) *replication.Pairs = replication.PairsOf
var _ replication.Pairs
var _ func(*replication.Pairs, []byte, []byte) ([]byte, error) = (*replication.Pairs).Get
var _ func(*replication.Pairs, []byte, []byte) *replication.PairIter = (*replication.Pairs).Iter
var _ func(*replication.Pairs) ([]byte, error) = (*replication.Pairs).Last
var _ replication.PairIter
var _ func(*replication.PairIter) bool = (*replication.PairIter).Next
var _ func(*replication.PairIter) []byte = (*replication.PairIter).Key
var _ func(*replication.PairIter) []byte = (*replication.PairIter).Value
var _ func(*replication.PairIter) error = (*replication.PairIter).Close

// Calls of the documentation whose signatures the lines above leave open.
func _(ctx context.Context, c *client.ClusterClient, conn *netquic.Client, node *server.Server, db *lsm.DB) {
	var _ *client.Client = client.NewClient(conn, netquic.ErrInDoubt)
	var _ string = fmt.Sprint(node.Status().Cluster.Self)

	m, _ := c.Members(ctx, nil, false)
	var _ client.ClusterMembers = m

	var failed *client.ConditionError
	var _ []byte = failed.Value
	var _ uint64 = failed.Version

	var check *client.CheckError
	var _ []client.KeyState = check.Reads

	var _ []byte = kv.AppendPrefixEnd(nil, nil)
	var _ *lsm.Batch = new(client.Batch)
}
