package standalone

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"kvd/lsm/kv"
	"kvd/replication/internal/member/background"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
)

// A standalone node purges expired values as a cluster member does: it finds them in the expiry
// index some time after they have become invisible. It writes no tombstones, because there are no
// other replicas.

// SweepChunkSize is the number of objects per sweep step. Writes are blocked during a step.
const SweepChunkSize = 64

var errClockBack = errors.New("the system clock was set back")

// Sweep purges expired values. The function passed returns a wall clock time that has certainly
// passed, in Unix milliseconds, or 0 if the clock cannot be trusted.
func (s *Store) Sweep(ctx context.Context, passed func() int64) error {
	task := s.background.NewTask(ctx, background.Reclaim)
	// The argument true says that objects are stored in key order, not by partition.
	for d := replica.NewExpiryCursor(passed(), true); !d.IsDone(); task.Yield() {
		d.Observe(passed())
		if d.IsOverdue() {
			task.SetClass(background.Overdue)
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := s.sweepChunk(ctx, d, SweepChunkSize, passed, task.Yield); err != nil {
			return err
		}
	}
	return nil
}

// Scheduler returns the scheduler of the store's background work.
func (s *Store) Scheduler() *background.Scheduler { return s.background }

// SweepChunk purges the expired values of the next objects of d, at most limit of them.
func (s *Store) SweepChunk(ctx context.Context, d *replica.ExpiryCursor, limit int,
	passed func() int64) error {
	return s.sweepChunk(ctx, d, limit, passed, func() {})
}

// sweepChunk is SweepChunk for a background task. It calls yield only while writes are not blocked.
func (s *Store) sweepChunk(ctx context.Context, d *replica.ExpiryCursor, limit int,
	passed func() int64, yield func()) error {
	entries, err := d.NextEntries(replica.EngineStore{DB: s.db}, limit, yield)
	if err != nil {
		return err
	}

	// Read the objects into the cache first, so that no write waits for the disk. Objects in an
	// unreachable object store stay in the index.
	entries = slices.DeleteFunc(entries, func(entry []byte) bool {
		yield()
		return !d.Prefetch(replica.EngineStore{DB: s.db}, s.lower(entry[replica.ExpiryHeadBytes:]))
	})
	purged := uint64(0)
	err = s.apply(ctx, exclusive, func(b *writeBatch) error {
		// The sweep purges what has expired by d.Until. If the clock has been set back, a value
		// that was written since may expire before d.Until and still be live.
		if passed() < d.Until {
			return errClockBack
		}

		b.isDeletion = true
		for i, entry := range entries {
			head := entry[:replica.ExpiryHeadBytes]
			key := entry[replica.ExpiryHeadBytes:]
			if i > 0 && bytes.Equal(key, entries[i-1][len(head):]) {
				kv.DeleteUnder(b.b, head, key) // the key was rewritten, so it has two entries
				continue
			}

			old, err := s.Object(key)
			if err != nil {
				continue // a corrupt object must not block the others
			}

			kv.DeleteUnder(b.b, head, key)
			left := version.Object{Siblings: s.Resolve(key, old).ValuesAt(d.Until)}
			if len(left.Siblings) < len(old.Siblings) {
				b.putValues(key, &old, &left)
				purged++
			}
		}

		return nil
	})

	if err == nil {
		s.expired.Add(purged)
	}
	return err
}
