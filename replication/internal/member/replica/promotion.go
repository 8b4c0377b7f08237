package replica

import (
	"bytes"
	"sync/atomic"

	"kvd/lsm"
)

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

// Take reports whether b, which stores such a record, needs the reserve and may use it. The limit
// on the free space holds across restarts. It is below that of MayRewrite, because the mirror's own
// writes may have reached that one.
func (r *PromotionReserve) Take(d lsm.DiskMetrics, b *lsm.Batch) bool {
	if SpaceForRepair(d) != 0 || d.FreeBytes < d.ReserveBytes/8 || b.Bytes() > promotionBytes {
		return false
	}
	return r.requested.Add(int64(b.Bytes())) <= promotionBytes
}
