package simdisk

import (
	"time"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
)

// ReserveBytes is the space of a limited disk that only deletions and metadata may use.
const ReserveBytes = 256 << 10

// StallAfter is how long a simulated disk hangs before it reports a stall.
const StallAfter = time.Second

// Space is the size and the responsiveness of a Disk. Unlike the engine, the disk reclaims the
// space of a replaced value at once.
type Space struct {
	Limit     int64    // bytes up to which new data is accepted; 0: the disk has no size
	isFull    bool     // new data was refused, and the data has not shrunk since
	fullAt    int64    // the size of the data at that time
	Hangs     int      // faults in progress that keep operations from completing
	IsStalled bool     // the hang has been detected
	Waiting   []func() // the operations that complete when the last hang ends
}

func (d *Disk) usedBytes() (n int64) {
	for _, w := range d.Live {
		n += int64(len(w.Key) + len(w.Value))
	}
	return n
}

// LimitFreeSpace limits the disk so that it accepts this much more new data.
func (d *Disk) LimitFreeSpace(bytes int64) {
	d.Space.Limit = d.usedBytes() + bytes
	d.Space.isFull = false
}

// Disk reports the free space, and whether the disk has stalled.
func (d *Disk) Disk() lsm.DiskMetrics {
	m := lsm.DiskMetrics{AvailableBytes: -1}
	if s := &d.Space; s.Limit > 0 {
		used := d.usedBytes()
		s.isFull = s.isFull && used >= s.fullAt
		m = lsm.DiskMetrics{CapacityBytes: s.Limit + ReserveBytes, ReserveBytes: ReserveBytes,
			FreeBytes: s.Limit + ReserveBytes - used, IsFull: s.isFull || used >= s.Limit}
		if !m.IsFull {
			m.AvailableBytes = s.Limit - used
		}
	}
	if d.Space.IsStalled {
		m.Stalled = StallAfter
	}
	return m
}

// checkSpace refuses a batch as the engine does. New data must fit below the limit. Other puts may
// use the reserve, and deletions always succeed.
func (d *Disk) checkSpace(b *lsm.Batch) error {
	if d.Space.Limit == 0 {
		return nil
	}
	m := d.Disk()
	content := kv.ContentOf(b)
	switch size := int64(b.Bytes()); {
	case content.IsNewData() && size > m.AvailableBytes:
		d.Space.isFull = true
		d.Space.fullAt = d.usedBytes()
		return lsm.ErrDiskFull
	case content.HasPuts && size > m.FreeBytes:
		return lsm.ErrDiskFull
	}
	return nil
}

// ValueBytes returns the size of all values on the disk, other than those in commit records.
func (d *Disk) ValueBytes() (n int) {
	for _, w := range d.Between(replica.ObjectKeys()) {
		o, _ := version.DecodeObject(w.Value)
		for i := 0; i < len(o.Siblings) && !cas.IsCommitKey(w.Key[replica.DataHeadBytes:]); i++ {
			n += len(o.Siblings[i].Value)
		}
	}
	return n
}
