package standalone

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/internal/replica"
	"kvd/replication/version"
)

// A standalone node purges expired values as a cluster member does: it finds them in the expiry
// index some time after they have become invisible. It writes no tombstones, because there are no
// other replicas.

// SweepChunkSize is the number of objects per sweep step. Writes are blocked during a step.
const SweepChunkSize = 64

var errClockBack = errors.New("the system clock was set back")

// Sweep purges expired values. passed returns a wall clock time that has certainly passed, in Unix
// milliseconds, or 0 if the clock cannot be trusted.
func (s *Store) Sweep(ctx context.Context, passed func() int64) error {
	for d := replica.NewExpiryCursor(passed(), true); !d.IsDone(); {
		began := time.Now()
		if err := s.SweepChunk(ctx, d, SweepChunkSize, passed); err != nil {
			return err
		}
		late := time.Duration(passed()-d.Until) * time.Millisecond
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(replica.SweepPause(time.Since(began), late)):
		}
	}
	return nil
}

// SweepChunk purges the expired values of the next objects of d, at most most of them.
func (s *Store) SweepChunk(ctx context.Context, d *replica.ExpiryCursor, most int,
	passed func() int64) error {
	entries, err := d.NextEntries(replica.EngineStore{DB: s.db}, most)
	if err != nil {
		return err
	}
	// Read the objects into the cache first, so that no write waits for the disk. Objects in an
	// unreachable object store stay in the index.
	entries = slices.DeleteFunc(entries, func(entry []byte) bool {
		return !d.Prefetch(replica.EngineStore{DB: s.db}, s.lower(entry[replica.ExpiryHeadBytes:]))
	})
	s.conversion.mu.Lock()
	defer s.conversion.mu.Unlock()
	if s.conversion.err != nil {
		return s.conversion.err
	}
	if passed() < d.Until { // new values may expire before d.Until
		return errClockBack
	}
	var b lsm.Batch
	to := convertingBatch{objectBatch: objectBatch{&b}, g: &s.conversion}
	emptied := uint64(0)
	for i, entry := range entries {
		key := entry[replica.ExpiryHeadBytes:]
		// It was written again.
		if i > 0 && bytes.Equal(key, entries[i-1][replica.ExpiryHeadBytes:]) {
			kv.DeleteUnder(&b, entry[:replica.ExpiryHeadBytes], key)
			continue
		}
		old, err := s.Object(key)
		if err != nil {
			continue // a corrupt object must not block the others
		}
		kv.DeleteUnder(&b, entry[:replica.ExpiryHeadBytes], key)
		left := version.Object{Siblings: old.ValuesAt(d.Until)}
		if len(left.Siblings) < len(old.Siblings) { // rewritten, so it has two entries
			to.putValues(key, &old, &left)
			emptied++
		}
	}
	err = to.err
	if err == nil && b.Len() > 0 {
		err = s.db.ApplyContext(ctx, &b, lsm.NoSync)
	}
	if err == nil {
		s.expired.Add(emptied)
	}
	return err
}
