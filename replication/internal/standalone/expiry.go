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

// A node by itself takes away what has expired as one of a cluster does: it finds it in the index,
// some time after it has become invisible, and does not trust a clock that has just jumped. There
// are no tombstones, for nobody else has seen the key.

// SweepChunkSize are those of a turn: writes wait while they are read again and written.
const SweepChunkSize = 64

var errClockBack = errors.New("the system clock was set back")

// Sweep takes away what has ended. Passed tells a time of day that has passed for certain, in ms
// since 1970, 0 if it does not know any.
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

// SweepChunk takes away what has ended of the next objects that are due, at most so many.
func (s *Store) SweepChunk(ctx context.Context, d *replica.ExpiryCursor, most int,
	passed func() int64) error {
	entries, err := d.NextEntries(replica.EngineStore{DB: s.db}, most)
	if err != nil {
		return err
	}
	// If that takes a disk, no write waits for it. What an object store has that is away stays in
	// the index.
	entries = slices.DeleteFunc(entries, func(entry []byte) bool {
		return !d.Prefetch(replica.EngineStore{DB: s.db}, s.lower(entry[replica.ExpiryHeadBytes:]))
	})
	s.conversion.mu.Lock()
	defer s.conversion.mu.Unlock()
	if s.conversion.err != nil {
		return s.conversion.err
	}
	if passed() < d.Until { // values are written anew by another time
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
			continue // damage keeps no other value
		}
		kv.DeleteUnder(&b, entry[:replica.ExpiryHeadBytes], key)
		left := version.Object{Siblings: old.ValuesAt(d.Until)}
		if len(left.Siblings) < len(old.Siblings) { // else it was written again, or removed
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
