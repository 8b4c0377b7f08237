package lsm

import (
	"errors"
	"syscall"

	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/sstable"
	"kvd/wal"
)

// Errors specific to the embedded engine. Errors shared with clients are defined in package kv.
var (
	// ErrTooLate means that writes are throttled because flushes or compactions have fallen behind,
	// and that the delay would outlast the caller's context. Nothing was written.
	ErrTooLate = errors.New("writes are throttled")
	// ErrLocked means that another process, or another DB in this process, has the directory open.
	ErrLocked = vfs.ErrLocked
	// ErrTierAway means that the requested data is in an object store that is unavailable. A retry
	// may succeed.
	ErrTierAway = tier.ErrAway
	// ErrNoTier means that the database has remote SSTables, but Tier.Store is not set.
	ErrNoTier = errors.New(
		"the database has SSTables in an object store, but no object store is configured")
	// ErrRestoring means that a restore from a backup into the directory has not finished.
	ErrRestoring = errors.New("a restore into this directory has not finished; run the restore " +
		"again or, if the node was serving during the restore, start the node")
	// ErrFormat means that the directory is in a format that this version cannot read.
	ErrFormat = errors.New("unsupported database format")
)

func corruptAt(file string, offset int64, reason string) *CorruptError {
	return &CorruptError{File: file, Offset: offset, Reason: reason}
}

// inFile gives the corruption errors of the layers below the name of the file they speak of.
// Other errors pass unchanged.
func inFile(err error, name string) error {
	if table, ok := errors.AsType[*sstable.CorruptError](err); ok {
		return corruptAt(name, table.Offset, table.Reason)
	}
	if log, ok := errors.AsType[*wal.CorruptError](err); ok {
		return corruptAt(name, log.Offset, log.Reason)
	}
	return err
}

// diskFull reports whether err is the file system's word that there is no room.
func diskFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}
