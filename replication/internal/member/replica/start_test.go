package replica

import (
	"testing"
	"time"

	"kvd/lsm"
)

func TestCopiesWithSlowClocksTakeDifferentIncarnations(t *testing.T) {
	const last = 1_800_000_000
	taken := time.Unix(int64(last)+1000, 0)
	for _, now := range []time.Time{time.Unix(0, 0), taken.Add(-time.Minute)} {
		a := DiskOrigin{Origin: lsm.Origin{Taken: taken}, IsFirstStart: true, Now: now}
		b := a
		b.Random = 99
		if x, y := a.incarnationMillis(last), b.incarnationMillis(last); x == y ||
			min(x, y) <= taken.UnixMilli() {
			t.Errorf("two copies whose clocks show %v begin at %d and %d", now, x, y)
		}
	}
}
