package lsm

import (
	"kvd/lsm/internal/datadir"
	"kvd/lsm/kv"
)

// Most of these names are aliases for package kv, which client programs can link without the
// engine.

// Size limits for keys, values and batches. A write that exceeds a limit fails with a typed error,
// and nothing is written.
const (
	MaxKeyBytes   = kv.MaxKeyBytes
	MaxValueBytes = kv.MaxValueBytes
	MaxBatchBytes = kv.MaxBatchBytes // encoded size of one Batch
)

// Batch is a list of writes that [DB.Apply] commits atomically. A later write to a key overrides an
// earlier one. The zero value is an empty batch. A Batch is not safe for concurrent use. It has
// these methods:
//
//	// Put and Delete add a write. They copy their arguments.
//	func (b *Batch) Put(key, value []byte)
//	func (b *Batch) Delete(key []byte)
//
//	// DeleteRange adds a deletion of [lower, upper). A nil bound is unbounded.
//	func (b *Batch) DeleteRange(lower, upper []byte)
//
//	// PutExpiring is like Put, but the key is deleted at the given time.
//	func (b *Batch) PutExpiring(key, value []byte, expires time.Time)
//
//	// AllowWhenFull lets a batch with puts use the disk reserve, as deletes do.
//	func (b *Batch) AllowWhenFull()
//
//	// Err returns the error of the first invalid write. Apply then returns it and writes nothing.
//	func (b *Batch) Err() error
//
//	// Len returns the number of writes, and Bytes their encoded size.
//	func (b *Batch) Len() int
//	func (b *Batch) Bytes() int
//
//	// Each calls fn for every write in order until fn returns false.
//	func (b *Batch) Each(fn func(kind Kind, key, value []byte) bool)
//
//	// Reset empties the batch and keeps its memory. Apply does not empty it.
//	func (b *Batch) Reset()
//
// See [kv.Batch] for details.
type Batch = kv.Batch

// Kind is the type of a write. See [kv.Batch.Each].
//
//	func (k Kind) IsPut() bool
//	func (k Kind) String() string
type Kind = kv.Kind

// Compression selects how new SSTables are compressed; see Options.Compression.
//
//	func (c Compression) String() string
//	func (c Compression) MarshalText() ([]byte, error)
//	func (c *Compression) UnmarshalText(text []byte) error
type Compression = kv.Compression

// The choices of compression.
const (
	Snappy        = kv.Snappy        // the default
	NoCompression = kv.NoCompression // for values that are already compressed
	Zstd          = kv.Zstd          // smaller files, for more CPU time
	// ZstdBottom uses zstd in the bottom level, which holds most of the data and all tiered
	// SSTables, and Snappy in the levels that are rewritten more often.
	ZstdBottom = kv.ZstdBottom
)

// The kinds of writes.
const (
	KindDelete = kv.KindDelete
	KindPut    = kv.KindPut

	// KindDeleteRange is a range deletion. Its key is the inclusive start of the range, and its
	// value is the exclusive end.
	KindDeleteRange = kv.KindDeleteRange

	// KindExpiring is a put with an expiry time. [kv.SplitExpiry] decodes its value.
	KindExpiring = kv.KindExpiring

	// KindReference is a put whose value is in a value file; see Options.SeparateValues.
	KindReference = kv.KindReference
)

// Durability selects when a write is acknowledged. The zero value, [Sync], is the safest. Writes
// are ordered and atomic at every level.
//
//   - [Sync] waits until the WAL is synced. The write survives a power loss.
//   - [Async] waits until the operating system has the write. It survives a process crash.
//   - [NoSync] only buffers the write, for up to 5 ms. It survives a clean [DB.Close].
//
// A power loss may lose all writes since the last Sync write or memtable flush, however long ago
// that was. To bound the loss, periodically apply an empty batch with Sync.
type Durability = kv.Durability

const (
	Sync   = kv.Sync   // synced to the WAL; survives power loss
	Async  = kv.Async  // written to the operating system; survives a process crash
	NoSync = kv.NoSync // buffered for a few milliseconds; survives a clean Close
)

// Engine errors that a node also returns to its clients. See package [kv] for details.
var (
	ErrNotFound  = kv.ErrNotFound  // the key does not exist
	ErrClosed    = kv.ErrClosed    // the DB, snapshot or iterator is closed
	ErrReadOnly  = kv.ErrReadOnly  // opened read-only, or a WAL or manifest write failed
	ErrInDoubt   = kv.ErrInDoubt   // the write was applied either entirely or not at all
	ErrDiskFull  = kv.ErrDiskFull  // puts fail until disk space is available
	ErrSuspended = kv.ErrSuspended // writes fail until a file or memory can be allocated

	ErrDiskStalled = kv.ErrDiskStalled // see Options.RejectWhenStalled; matches ErrSuspended
)

// KeySizeError is returned for a key that is empty or too long.
//
//	Bytes int // length of the key
//	Max   int // the limit; 0 means MaxKeyBytes
//
//	func (e *KeySizeError) Error() string
type KeySizeError = kv.KeySizeError

// ValueSizeError is returned for a value that is too long.
//
//	Bytes int // length of the value
//	Max   int // the limit; 0 means MaxValueBytes
//
//	func (e *ValueSizeError) Error() string
type ValueSizeError = kv.ValueSizeError

// RangeError is returned for a range whose end is before its start.
//
//	Lower []byte
//	Upper []byte
//
//	func (e *RangeError) Error() string
type RangeError = kv.RangeError

// BatchSizeError is returned for a batch that exceeds [MaxBatchBytes].
//
//	Bytes int // encoded size that the batch would have had
//
//	func (e *BatchSizeError) Error() string
type BatchSizeError = kv.BatchSizeError

// CorruptError reports that a file does not contain what was written to it.
//
//	File   string // path of the corrupt file
//	Offset int64  // byte offset of the corrupt block or frame; -1 for the whole file
//	Reason string
//
//	func (e *CorruptError) Error() string
type CorruptError = kv.CorruptError

// ScrubReport is the result of [DB.Scrub].
//
//	Files   int           // files read
//	Bytes   int64         // bytes read
//	Took    time.Duration // duration of the scrub
//	Found   int           // corrupt regions found
//	Healed  int           // corrupt regions repaired
//	Damages []Damage      // the first 100 corrupt regions
type ScrubReport = kv.ScrubReport

// Damage is one corrupt region in a [ScrubReport].
//
//	File   string // path of the file
//	Offset int64  // byte offset; -1 for the whole file
//	Reason string
//	Healed bool   // the scrub has repaired it
type Damage = kv.Damage

// RestoringName is the name that CURRENT has until a restore has written all other files.
//
// It is meant for the kvd server; programs that embed the engine do not need it.
const RestoringName = datadir.RestoringName

// OwnsName reports whether base is a file name that the engine uses in a data directory.
//
// It is meant for the kvd server; programs that embed the engine do not need it.
func OwnsName(base string) bool { return datadir.OwnsName(base) }
