package replica

import (
	"bytes"
	"sync/atomic"

	"kvd/lsm"
)

// A mirror is a cluster that copies the writes of another; see docs/mirrors.md. The command kvd
// mirror promote ends the copying by writing a final record. That must succeed even if the mirror
// has filled its disk, so the record may use the disk reserve, which is the free space that the
// engine keeps for deletions and compactions; see disk.go.

// promotionBytes is how much of the disk reserve a process spends on the final records of mirrors.
const promotionBytes = 1 << 20

// PromotionReserve lets a full disk store the record with which kvd mirror promote ends a mirror.
// The zero value is ready, and it is safe for concurrent use.
type PromotionReserve struct{ requested atomic.Int64 }

// IsPromotionRecord reports whether key is that of the final record of a mirror.
func IsPromotionRecord(key []byte) bool {
	return bytes.HasPrefix(key, []byte("kvd-mirror/{all}/")) &&
		bytes.HasSuffix(key, []byte("/promoted"))
}

// Take reports whether b, which stores such a record, needs the reserve and may use it. b needs it
// once no space is left for repair. There are two limits. The budget of promotionBytes starts anew
// with each process. The other limit holds across restarts: an eighth of the reserve must be free.
// That is less than the quarter that MayRewrite requires, because the mirror's own writes may have
// used the reserve down to that quarter.
func (r *PromotionReserve) Take(d lsm.DiskMetrics, b *lsm.Batch) bool {
	if SpaceForRepair(d) != 0 || d.FreeBytes < d.ReserveBytes/8 || b.Bytes() > promotionBytes {
		return false
	}
	return r.requested.Add(int64(b.Bytes())) <= promotionBytes
}
