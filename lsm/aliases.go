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

// Batch is a list of writes that [DB.Apply] commits atomically. Add writes with Put, Delete and
// DeleteRange, and clear the batch with Reset. See [kv.Batch].
type Batch = kv.Batch

// Kind is the type of a write. See [kv.Batch.Each].
type Kind = kv.Kind

// The kinds of writes.
const (
	KindDelete = kv.KindDelete
	KindPut    = kv.KindPut

	// KindDeleteRange is a range deletion. Its key is the inclusive start of the range, and its
	// value is the exclusive end.
	KindDeleteRange = kv.KindDeleteRange
)

// Durability selects when a write is acknowledged. The zero value, [Sync], is the safest. See
// [kv.Durability].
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
	ErrDiskFull  = kv.ErrDiskFull  // writes fail until disk space is available
	ErrSuspended = kv.ErrSuspended // writes fail until a file or memory can be allocated
)

type (
	// KeySizeError is returned for a key that is empty or too long.
	KeySizeError = kv.KeySizeError
	// ValueSizeError is returned for a value that is too long.
	ValueSizeError = kv.ValueSizeError
	// RangeError is returned for a range whose end is before its start.
	RangeError = kv.RangeError
	// BatchSizeError is returned for a batch that is too large.
	BatchSizeError = kv.BatchSizeError
	// CorruptError reports the file, offset and nature of corruption.
	CorruptError = kv.CorruptError

	// ScrubReport is the result of [DB.Scrub]. Damage is one corrupt region in the report.
	ScrubReport = kv.ScrubReport
	Damage      = kv.Damage
)

// RestoringName is the name that CURRENT has until a restore has written all other files.
const RestoringName = datadir.RestoringName

// OwnsName reports whether base is a file name that the engine uses in a data directory.
func OwnsName(base string) bool { return datadir.OwnsName(base) }
