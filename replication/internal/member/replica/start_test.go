package replica

import (
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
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

// A disk that was emptied a minute after a restore took the incarnation of the copy, and issued its dots again.
func TestEmptyDiskExceedsTheIncarnationOfACopy(t *testing.T) {
	place, err := ring.NewPlacement(1, []ring.Member{{ID: "n1", Disk: 1}}, 1)
	if err != nil {
		t.Fatal(err)
	}
	restored := time.Unix(1_800_000_000, 0)
	copied := StartOptions{Self: "n1", Placement: place, Disk: 2, LastIncarnation: 5,
		Origin: DiskOrigin{IsFirstStart: true, Now: restored}}
	for _, later := range []time.Duration{time.Second, IncarnationLead * time.Second} {
		empty := StartOptions{Self: "n1", Placement: place, Disk: 3, Origin: DiskOrigin{Now: restored.Add(later)}}
		if a, b := copied.incarnationMillis(), empty.incarnationMillis(); b/1000 <= a/1000 {
			t.Errorf("the copy begins at %d, and an empty disk %v later at %d", a, later, b)
		}
	}
}
