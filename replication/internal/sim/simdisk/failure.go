package simdisk

import (
	"fmt"
	"io/fs"
	"syscall"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// Failure describes a defective disk. The zero value is a healthy one. A crash ends the failure, as
// if the disk were repaired before the next start.
type Failure struct {
	IsReadOnly   bool // every write is refused, as after a failed sync of the WAL
	IsUnreadable bool // every read returns an I/O error
	IsCorrupt    bool // half of the objects are in blocks with a wrong checksum
}

const tableName = "000001.sst"

// errFailedSync is in doubt, as with replica.EngineStore: the earlier writes may survive a crash.
var errFailedSync = fmt.Errorf("%w: %w", lsm.ErrInDoubt, lsm.ErrReadOnly)

// readError returns the error of a read of key, or nil if it succeeds.
func (d *Disk) readError(key []byte) error {
	switch {
	case d.Failure.IsUnreadable:
		return &fs.PathError{Op: "read", Path: tableName, Err: syscall.EIO}
	case d.Failure.IsCorrupt && key[0] == replica.DataPrefix && ring.KeyHash(key)%2 == 0:
		return &lsm.CorruptError{File: tableName, Reason: "checksum mismatch"}
	}
	return nil
}
