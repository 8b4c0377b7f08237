package standalone

import (
	"context"
	"errors"
	"fmt"
	"os"

	"kvd/lsm"
	"kvd/lsm/ingest"
)

// Ingest atomically and durably sets keys, which must be in strictly ascending order, to values. It
// builds SSTables in the directory scratch of the operating system's file system and ingests them.
// The result is that of blind writes, without versions, journal entries or copies for a conversion.
// If a pair needs any of those, or is too large once it is encoded, Ingest writes nothing and
// returns errors.ErrUnsupported. The caller must then use ordinary writes.
func (s *Store) Ingest(ctx context.Context, scratch string, keys, values [][]byte) error {
	if len(keys) != len(values) {
		return fmt.Errorf("ingest pairs: %d keys, but %d values", len(keys), len(values))
	}

	conv := &s.conversion
	s.writes.RLock() // as for a blind write: the rules and the phase must not change
	defer s.writes.RUnlock()

	// In these cases every write has more to do, so ordinary writes are needed: the stored state is
	// unreadable (err), the node is being converted to a cluster (self, enforceLimits), or the rule
	// of a bucket is being changed (watched).
	if s.writes.err != nil || conv.self != "" || conv.enforceLimits || s.buckets.watched != nil {
		return errors.ErrUnsupported
	}

	for i, key := range keys {
		if len(key) == 0 {
			return &lsm.KeySizeError{}
		}
		if s.IsVersioned(key) || s.feed.journal.Covers(key) ||
			len(s.keyPrefix)+len(key) > lsm.MaxKeyBytes ||
			len(s.blindHead)+len(values[i]) > lsm.MaxValueBytes {
			return errors.ErrUnsupported
		}
	}

	paths, err := s.buildTables(scratch, keys, values)
	if err != nil {
		return err
	}

	// This process has just written the tables, so their checksums are not verified again.
	if err = s.db.Ingest(ctx, paths, lsm.IngestOptions{SkipChecksums: true}); err != nil {
		for _, path := range paths {
			_ = os.Remove(path) // report the first error
		}
	}
	return err
}

// buildTables writes the pairs to external tables as they are stored in the layout.
func (l *layout) buildTables(dir string, keys, values [][]byte) (paths []string, err error) {
	b, err := ingest.NewBuilder(dir, ingest.Options{})
	if err != nil {
		return nil, err
	}
	var key, value []byte
	for i := range keys {
		key = append(append(key[:0], l.keyPrefix...), keys[i]...)
		value = append(append(value[:0], l.blindHead...), values[i]...)
		if err := b.Put(key, value); err != nil {
			return nil, err
		}
	}
	return b.Finish()
}
