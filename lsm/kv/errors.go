package kv

import (
	"cmp"
	"errors"
	"fmt"
)

var (
	// ErrNotFound means that the key does not exist.
	ErrNotFound = errors.New("key not found")
	// ErrClosed means that the DB, snapshot or iterator is closed.
	ErrClosed = errors.New("database, snapshot or iterator is closed")
	// ErrReadOnly means that the DB rejects writes. Either it was opened read-only, or a write or
	// sync of the WAL or manifest failed and durability can no longer be guaranteed. Reads still
	// work. The returned error wraps the cause.
	ErrReadOnly = errors.New("database is read-only")
	// ErrInDoubt means that the outcome of a write is unknown. The write became visible, but could
	// not be made durable, so it will survive either entirely or not at all. The returned error
	// wraps the cause. A write that fails with any other error was not applied.
	ErrInDoubt = errors.New("outcome unknown")
	// ErrDiskFull means that the file system has no space for new data. Such writes fail
	// immediately until space is available, and then resume automatically. Deletes continue from a
	// reserve.
	ErrDiskFull = errors.New("disk full")
	// ErrSuspended means that an SSTable, memtable or WAL segment could not be created, for example
	// because the process has no free file descriptors. No data is lost. Writes fail immediately
	// until a retry succeeds, and then resume. The returned error wraps the cause.
	ErrSuspended = errors.New("writes suspended")
	// ErrDiskStalled means that a disk operation has been pending for several seconds. The write
	// was not applied. Writes resume when the disk responds. It also matches [ErrSuspended].
	ErrDiskStalled = fmt.Errorf("%w: disk stalled", ErrSuspended)
)

// KeySizeError is returned for a key that is empty or too long. The limit is Max, which a higher
// layer may set, or [MaxKeyBytes] if Max is 0.
type KeySizeError struct{ Bytes, Max int }

func (e *KeySizeError) Error() string {
	return fmt.Sprintf("invalid key of %d bytes: must be 1 to %d", e.Bytes,
		cmp.Or(e.Max, MaxKeyBytes))
}

// ValueSizeError is returned for a value that is too long. The limit is Max, which a higher layer
// may set, or [MaxValueBytes] if Max is 0.
type ValueSizeError struct{ Bytes, Max int }

func (e *ValueSizeError) Error() string {
	return fmt.Sprintf("invalid value of %d bytes: must be at most %d", e.Bytes,
		cmp.Or(e.Max, MaxValueBytes))
}

// RangeError is returned for a key range whose end is before its start, or empty but not nil.
type RangeError struct{ Lower, Upper []byte }

func (e *RangeError) Error() string {
	if len(e.Upper) == 0 {
		return "invalid range: the upper bound is empty; pass nil for a range without an end"
	}
	return fmt.Sprintf("invalid range from %q to %q: the end is before the start", e.Lower, e.Upper)
}

// BatchSizeError is returned for a batch that encodes to more than MaxBatchBytes.
type BatchSizeError struct{ Bytes int }

func (e *BatchSizeError) Error() string {
	return fmt.Sprintf("invalid batch of %d bytes: must be at most %d", e.Bytes, MaxBatchBytes)
}

// CorruptError reports that a file does not contain what was written to it. Corrupt data is never
// returned to the caller.
type CorruptError struct {
	File   string // path of the corrupt file
	Offset int64  // byte offset of the corrupt block or frame; -1 for the whole file
	Reason string
}

func (e *CorruptError) Error() string {
	if e.Offset < 0 {
		return fmt.Sprintf("corrupt file %s: %s", e.File, e.Reason)
	}
	return fmt.Sprintf("corrupt file %s at offset %d: %s", e.File, e.Offset, e.Reason)
}
