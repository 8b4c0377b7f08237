package standalone

import (
	"crypto/rand"
	"fmt"
	"sync"
	"time"

	"kvd/replication/wire"
)

// A snapshot keeps overwritten and deleted data on the disk, so its lifetime is limited.
const (
	leasePeriod    = time.Minute // without a request
	maxSnapshotAge = 24 * time.Hour

	maxSnapshots     = 128
	maxUserSnapshots = 64 // so that one user cannot take all
)

var (
	errNoSnapshot = fmt.Errorf("the snapshot has expired, because the node has restarted, has had "+
		"no request for it in %.0f seconds, or has kept it for %.0f hours; start again",
		leasePeriod.Seconds(), maxSnapshotAge.Hours())
	errTooManySnapshots = fmt.Errorf("%w: a node keeps at most %d snapshots, and %d for one user; "+
		"wait until another export has ended", wire.ErrOverloaded, maxSnapshots, maxUserSnapshots)
)

// Leases holds the snapshots that clients have opened. A lease is a snapshot with the user who has
// opened it, and with a timer that releases it. Every use of the snapshot restarts that timer. The
// user "" stands for all clients of a node without authentication.
//
// The zero value is ready to use. It is safe for concurrent use.
type Leases struct {
	mu       sync.Mutex
	open     map[wire.SnapshotHandle]*lease
	isClosed bool
}

type lease struct {
	snapshot *Snapshot
	user     string
	ends     time.Time // no use extends the lease beyond it
	timer    *time.Timer
}

// Open takes a snapshot of s for a user.
func (t *Leases) Open(s *Store, user string) (wire.SnapshotLease, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.isClosed {
		return wire.SnapshotLease{}, wire.ErrDraining
	}

	own := 0
	for _, l := range t.open {
		if l.user == user {
			own++
		}
	}
	if len(t.open) == maxSnapshots || (user != "" && own == maxUserSnapshots) {
		return wire.SnapshotLease{}, errTooManySnapshots
	}

	var h wire.SnapshotHandle
	_, _ = rand.Read(h[:]) // never fails
	if t.open == nil {
		t.open = map[wire.SnapshotHandle]*lease{}
	}
	t.open[h] = &lease{snapshot: s.snapshot(), user: user, ends: time.Now().Add(maxSnapshotAge),
		timer: time.AfterFunc(leasePeriod, func() { t.Release(h, user) })}
	return wire.SnapshotLease{Handle: h, Period: leasePeriod}, nil
}

// Use returns a snapshot of the user, and renews its lease. Reads of the snapshot fail with
// lsm.ErrClosed once the lease has ended.
func (t *Leases) Use(h wire.SnapshotHandle, user string) (*Snapshot, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.open[h]
	if l == nil || l.user != user {
		return nil, errNoSnapshot
	}
	l.timer.Reset(min(leasePeriod, time.Until(l.ends)))
	return l.snapshot, nil
}

// Release ends a lease of the user, if it still exists.
func (t *Leases) Release(h wire.SnapshotHandle, user string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if l := t.open[h]; l != nil && l.user == user {
		t.releaseLocked(h)
	}
}

func (t *Leases) releaseLocked(h wire.SnapshotHandle) {
	t.open[h].timer.Stop()
	t.open[h].snapshot.Close()
	delete(t.open, h)
}

// Close ends all leases and refuses new ones, so that the database can be closed.
func (t *Leases) Close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.isClosed = true
	for h := range t.open {
		t.releaseLocked(h)
	}
}
