package standalone

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/wire"
)

// withLeases runs a test in simulated time, and fails it if a snapshot outlives the leases.
func withLeases(t *testing.T, test func(t *testing.T, open func(user string) (wire.SnapshotHandle, error), l *Leases)) {
	synctest.Test(t, func(t *testing.T) {
		db, err := lsm.Open("db", lsm.Options{FS: vfs.NewMem()})
		if err != nil {
			t.Fatal(err)
		}
		s, l := Open(db, Options{}), new(Leases)
		test(t, func(user string) (wire.SnapshotHandle, error) {
			lease, err := l.Open(s, user)
			return lease.Handle, err
		}, l)
		l.Close()
		if _, err := l.Open(s, ""); err != wire.ErrDraining {
			t.Errorf("after Close: %v", err)
		}
		if err := db.Close(); err != nil {
			t.Error(err)
		}
	})
}

func TestSnapshotLeaseExpires(t *testing.T) {
	withLeases(t, func(t *testing.T, open func(string) (wire.SnapshotHandle, error), l *Leases) {
		began := time.Now()
		idle, _ := open("")
		used, _ := open("")
		const pause = leasePeriod - time.Second
		for time.Sleep(pause); ; time.Sleep(pause) {
			_, err := l.Use(used, "")
			if age := time.Since(began); (err == nil) != (age < maxSnapshotAge) {
				t.Fatalf("after %v: %v", age, err)
			}
			if err != nil {
				break
			}
			if time.Since(began) == 2*pause {
				if _, err := l.Use(idle, ""); err != errNoSnapshot {
					t.Errorf("without requests: %v", err)
				}
			}
		}
	})
}

func TestSnapshotsBelongToTheirUserAndAreLimited(t *testing.T) {
	withLeases(t, func(t *testing.T, open func(string) (wire.SnapshotHandle, error), l *Leases) {
		h, _ := open("a")
		l.Release(h, "b")
		_, foreign := l.Use(h, "b")
		if _, own := l.Use(h, "a"); own != nil || foreign != errNoSnapshot {
			t.Errorf("its user gets %v, and another one %v", own, foreign)
		}
		l.Release(h, "a")

		for _, c := range []struct {
			user string
			want int
		}{{"a", maxUserSnapshots}, {"", maxSnapshots - maxUserSnapshots}, {"b", 0}} {
			for n := 0; n <= c.want; n++ {
				if _, err := open(c.user); errors.Is(err, wire.ErrOverloaded) != (n == c.want) {
					t.Fatalf("snapshot %d of %q: %v", n, c.user, err)
				}
			}
		}
	})
}
