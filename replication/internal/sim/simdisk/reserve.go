package simdisk

import (
	"bytes"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
)

// reserveFile implements [replica.Reserve], a preallocated file for one record. It survives crashes
// and works while the disk is full. It is unrelated to ReserveBytes.
type reserveFile struct {
	size   int
	record []byte
}

// Reserve returns the preallocated space, which accepts writes while the disk is full.
func (d *Disk) Reserve() replica.Reserve { return &d.reserve }

func (r *reserveFile) Allocate(size int) error {
	r.size = max(r.size, size)
	return nil
}

func (r *reserveFile) Write(record []byte) error {
	if len(record) > r.size {
		return lsm.ErrDiskFull
	}
	r.record = bytes.Clone(record)
	return nil
}

func (r *reserveFile) Read() ([]byte, error) { return r.record, nil }
