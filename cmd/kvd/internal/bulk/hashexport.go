package bulk

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/localtxn"
	"kvd/replication/ring"
	"kvd/replication/version"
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
	if len(suffix) == 0 && !hashpages.IsRoot(value) { // the value shows that it is no owner record
		return s.sink.write(key, value, end)
	}
	return s.writeLookalike(key, value, end)
}

// writeLookalike writes a pair of a client that has the form of a part or a root.
func (s hashSink) writeLookalike(key, value []byte, end time.Time) error {
	return s.sink.writeRaw(key, client.Values{All: [][]byte{value}, Expires: []time.Time{end}})
}

// hasNoOwner reports whether a value has only the form of a root, because no owner record names its
// key. A client can store such a value, for example by copying a root to another key.
func hasNoOwner(fetch hashpages.Fetch, key, value []byte) (bool, error) {
	owner := hashpages.OwnerKeyOf(key, value)
	if owner == nil {
		return true, nil
	}
	held, err := fetch([][]byte{owner})
	return err == nil && !bytes.Equal(hashpages.RootKeyOf(owner, held[0].Value), key), err
}

// isIdempotencyRecord tells a record from a pair of a client that has only the key of one. Every
// record expires, and its value has at least the nonce and the tag of AES-GCM.
func isIdempotencyRecord(key, value []byte, end time.Time) bool {
	const nonceBytes, tagBytes = 12, 16
	return ring.IsIdempotencyRecord(key) && !end.IsZero() && len(value) > nonceBytes+tagBytes
}

func (s hashSink) write(key, value []byte, end time.Time) error {
	switch {
	case isIdempotencyRecord(key, value, end): // an import does not keep its versions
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

	if errors.Is(err, hashpages.ErrCorrupt) {
		isLookalike, readErr := hasNoOwner(s.fetch, key, held.Value)
		if isLookalike {
			return s.writeLookalike(key, held.Value, end)
		}
		err = cmp.Or(readErr, err)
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

	// The order of the pages differs between copies of a hash, but their checksums must agree.
	kind := hashpages.KindOf(held.Value)
	if kind == hashpages.HashKind || kind == hashpages.SetKind {
		slices.SortFunc(fields, func(a, b hashpages.Field) int {
			return bytes.Compare(a.Name, b.Name)
		})
	}

	// Every version of kvd can import a single value.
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

// StoredHashes tells the roots and parts of large hashes from pairs that only have their form, for
// a caller that passes stored pairs to an Importer without reassembling the hashes.
type StoredHashes struct {
	Stored *cluster.Stored
	owner  hashpages.ID // of the last owner record, which immediately precedes the other parts
}

// IsRaw returns formats.Pair.IsRaw. It must get the keys in the order of Stored.Each.
func (h *StoredHashes) IsRaw(key []byte, values []version.Sibling) (bool, error) {
	id, _, isPart := hashpages.ParsePart(key)
	switch value := values[0].Value; {
	case len(values) > 1:
		return true, nil
	case isPart && hashpages.IsOwner(key, value):
		h.owner = id
		return false, nil
	case isPart:
		return id != h.owner, nil
	case hashpages.IsRoot(value):
		return hasNoOwner(fetchWith(getAllOf(h.Stored)), key, value)
	}
	return false, nil
}

// fetchFrom returns a function that reads keys of a store; see fetchWith.
func fetchFrom(ctx context.Context, s Store) hashpages.Fetch {
	return fetchWith(func(keys [][]byte) ([]client.Values, error) { return getAll(ctx, s, keys) })
}

// getAll reads keys of a store.
func getAll(ctx context.Context, s Store, keys [][]byte) (all []client.Values, err error) {
	if r, ok := s.(Remote); ok {
		return r.GetAll(ctx, keys, client.ReadOptions{})
	}
	all = make([]client.Values, len(keys))
	for i := 0; i < len(keys) && err == nil; i++ {
		all[i], err = s.Read(ctx, keys[i])
	}
	return all, err
}

// fetchWith returns a function that reads keys with getAll. The version in a result only says
// whether the key exists: it is 1 if so, and otherwise 0.
func fetchWith(getAll func(keys [][]byte) ([]client.Values, error)) hashpages.Fetch {
	return func(keys [][]byte) ([]localtxn.Held, error) {
		all, err := getAll(keys)
		states := make([]localtxn.Held, len(keys))
		for i, v := range all {
			if len(v.All) == 0 {
				continue
			}
			states[i] = localtxn.Held{Value: v.All[0], Version: 1}
			if end := frontend.ExpiryOf(v, 0); !end.IsZero() {
				states[i].Expires = end.UnixMilli()
			}
		}
		return states, err
	}
}
