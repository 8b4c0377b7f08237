package disk

import (
	"path/filepath"
	"time"

	"kvd/lsm/vfs"
)

// quota is a limit that statfs does not report, such as that of a user or of a btrfs subvolume. Its
// estimate is the size that the database's files had when the file system last returned EDQUOT.
type quota struct {
	fs  vfs.FS
	dir string

	bytes  int64 // 0 if no quota is known
	probed time.Time
}

// While the disk is full, a probe checks at this interval whether the quota has grown. It briefly
// takes the free space, so it does not run while new data is accepted.
const quotaProbeInterval = time.Second

// learn is called when the file system has returned EDQUOT.
func (q *quota) learn() {
	if used, err := q.usedBytes(); err == nil {
		q.bytes = used
		q.probed = time.Now()
	}
}

// usedBytes returns the total size of the files in the data directory, including the ballast.
func (q *quota) usedBytes() (sum int64, err error) {
	names, err := q.fs.List(q.dir)
	for _, name := range names {
		size, _ := q.fs.Size(filepath.Join(q.dir, name)) // a directory, or deleted meanwhile
		sum += size
	}
	return sum, err
}

// usage is vfs.Usage, but describes the quota if that leaves less space than the file system.
func (q *quota) usage() (used, capacity int64, err error) {
	used, capacity, err = vfs.Usage(q.fs, q.dir)
	if err != nil || q.bytes == 0 {
		return used, capacity, err
	}
	own, err := q.usedBytes()
	if q.bytes-own < capacity-used {
		return own, q.bytes, err
	}
	return used, capacity, err
}

// probe tests whether the quota has been raised, by briefly growing the ballast until the files
// exceed the estimate. It tries an eighth more, and then smaller steps. The first step that fits
// raises the estimate. If even the largest step fits, the quota counts as unknown again.
func (q *quota) probe(b *ballast) {
	if q.bytes == 0 || time.Since(q.probed) < quotaProbeInterval {
		return
	}

	q.probed = time.Now()
	used, err := q.usedBytes()
	if err != nil {
		return
	}

	const largeShare, smallShare = 8, 512
	for share := int64(largeShare); share <= smallShare; share *= 4 {
		size := b.bytes
		larger := max(q.bytes, used) + q.bytes/share
		if b.grow(size+larger-used) != nil {
			continue
		}
		b.shrink(size)
		q.bytes = larger
		if share == largeShare {
			q.bytes = 0
		}
		return
	}
}
