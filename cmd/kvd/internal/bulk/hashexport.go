package bulk

import (
	"context"
	"errors"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/lsm"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// hashSink exports each large Redis hash or set as a whole when its root arrives, and drops the
// stored parts. Those may lie outside the exported range, belong to deleted hashes, or change
// during the export. Package hashpages defines the root, the parts and the owner record.
type hashSink struct {
	sink
	fetch       hashpages.Fetch
	report      *Report
	isDirectory bool                  // the export has a file per key, which a part cannot have
	hasOwner    map[hashpages.ID]bool // the hashes whose owner record has been seen
}

// writePart handles a key that has the form of a part. It is a real part, and is dropped, if its
// hash has an owner record. Otherwise a client may have written it, and it is exported. Here and
// below, the parameter end is the expiry time.
func (s hashSink) writePart(key, value []byte, end time.Time) error {
	id, suffix, _ := hashpages.ParsePart(key)
	if s.hasOwner[id] || hashpages.IsOwner(key, value) {
		s.hasOwner[id] = true
		return nil
	}

	// The scan has not seen the owner record, so read it. It is written first and deleted last, so
	// it exists as long as any real part does. If it is absent, the whole hash may have been
	// deleted since the scan. The key is therefore read again, and exported only if it still
	// exists. An owner record that the user may not read is treated as absent.
	owner := key[:len(key)-len(suffix)]
	held, err := s.fetch([][]byte{owner})
	if err == nil && hashpages.IsOwner(owner, held[0].Value) {
		s.hasOwner[id] = true
		return nil
	}

	if err == nil || errors.Is(err, client.ErrDenied) {
		held, err = s.fetch([][]byte{key})
	}
	if err != nil || held[0].Version == 0 {
		return err
	}
	return s.sink.write(key, value, end)
}

func (s hashSink) write(key, value []byte, end time.Time) error {
	switch {
	case ring.IsIdempotencyRecord(key): // it refers to versions, which an import does not keep
		return nil
	case hashpages.IsPart(key):
		return s.writePart(key, value, end)
	case !hashpages.IsRoot(value):
		return s.sink.write(key, value, end)
	}

	// The key is a root. It is read again together with its pages, and may have changed since the
	// scan.
	fields, held, err := hashpages.Read(s.fetch, key)

	// Only the scan reports an expiry time that comes from the default TTL of a cache, so its time
	// is kept for a root that was read without one.
	if held.Expires != 0 || !hashpages.IsRoot(held.Value) {
		end = TimeOf(uint64(held.Expires))
	}

	switch {
	case errors.Is(err, hashpages.ErrCorrupt), errors.Is(err, client.ErrDenied):
		// The argument true makes the omission count as a failure.
		s.report.skip(string(key), "cannot read the pages of the hash: "+err.Error(), true)
		return nil
	case err != nil:
		return err
	case held.Version > 0 && !hashpages.IsRoot(held.Value): // replaced during the export
		return s.sink.write(key, held.Value, end)
	case len(fields) == 0: // deleted during the export
		return nil
	}

	// Every version of kvd can import a single value.
	kind := hashpages.KindOf(held.Value)
	if single, ok := hashpages.Single(kind, fields, lsm.MaxValueBytes); ok {
		return s.sink.write(key, single, end)
	}
	if s.isDirectory {
		s.report.skip(string(key), "the hash is too large for a file; use --jsonl", true)
		return nil
	}

	return hashpages.Pairs(kind, key, fields, func(key, value []byte) error {
		if hashpages.IsPart(key) {
			return s.sink.write(key, value, time.Time{})
		}
		return s.sink.write(key, value, end)
	})
}

// fetchFrom returns a function that reads keys of a store. The version in a result only says
// whether the key exists: it is 1 if so, and otherwise 0.
func fetchFrom(ctx context.Context, s Store) hashpages.Fetch {
	return func(keys [][]byte) ([]replication.Held, error) {
		states := make([]replication.Held, len(keys))
		set := func(i int, v client.Values) {
			if len(v.All) == 0 {
				return
			}
			states[i] = replication.Held{Value: v.All[0], Version: 1}
			if end := cli.ExpiryOf(v, 0); !end.IsZero() {
				states[i].Expires = end.UnixMilli()
			}
		}

		if r, ok := s.(Remote); ok {
			all, err := r.GetAll(ctx, keys, client.ReadOptions{})
			for i, v := range all {
				set(i, v)
			}
			return states, err
		}

		for i, key := range keys {
			upper := append(key[:len(key):len(key)], 0)
			err := s.ScanValues(ctx, key, upper, 1, func(_ []byte, v client.Values) error {
				v.All[0] = append([]byte{}, v.All[0]...)
				set(i, v)
				return nil
			})
			if err != nil {
				return nil, err
			}
		}
		return states, nil
	}
}
