package hashpages

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/collection"
	"kvd/replication/localtxn"
)

// This file reads and writes whole hashes outside a transaction, for exports and imports. A large
// hash is stored as a root, under the key of the hash, and as parts under other keys: the owner
// record, which names the root's key, the pages, which hold the fields, and the blobs, which hold
// long names and values. The sweeper deletes the parts that have no root.

// Pairs calls emit with the key-value pairs in which a hash is stored. The hash must have at least
// one field. A small hash is one pair. A large hash is its owner record, its pages and blobs, and
// last its root. The caller may give an expiry only to the pair with the given key.
//
// The ID of a large hash is derived from the arguments, so two writes of the same hash would share
// their parts. An import therefore stores the pairs through a [Claim], which gives them a new ID.
func Pairs(kind Kind, key []byte, fields []Field, emit func(key, value []byte) error) error {
	if !IsLarge(kind, fields) {
		return emit(key, encodeSingle(kind, fields))
	}

	content := sha256.New()
	var buf []byte
	add := func(b []byte) {
		buf = append(binary.AppendUvarint(buf[:0], uint64(len(b))), b...)
		_, _ = content.Write(buf) // never fails
	}
	add(key)
	for _, f := range fields {
		add(f.Name)
		add(f.Value)
	}

	sum := content.Sum(nil)
	t := buildTable(kind, key, ID(sum), [16]byte(sum[16:]), fields)
	err := emit(t.ownerKey, t.ownerRecord(key))
	t.flush(func(key, value []byte) {
		if err == nil {
			err = emit(key, value)
		}
	})

	if err != nil {
		return err
	}
	return emit(key, t.root.encode())
}

// Single returns a hash as a single value, unless that would be larger than maxBytes.
func Single(kind Kind, fields []Field, maxBytes int) (value []byte, ok bool) {
	if headerBytes+singleBytes(fields) > int64(maxBytes) {
		return nil, false
	}
	return encodeSingle(kind, fields), true
}

// SingleLen returns the number of fields that FieldsOf would return, without allocating them.
func SingleLen(value []byte) (n int) {
	content, ok := cutHeader(value)
	if kind := KindOf(value); kind == SortedKind || kind == ListKind {
		n, _ = collection.Len(content)
		return n
	}
	for ; ok && len(content) > 0; n++ {
		_, content, ok = cutField(content)
	}
	return n / 2
}

// FieldsOf returns the fields of a collection that is stored as a single value. ok is false for a
// root, and for a value that lacks the header of a Kind.
func FieldsOf(value []byte) (fields []Field, ok bool) {
	content, ok := cutHeader(value)
	if !ok {
		return nil, false
	}
	switch KindOf(value) {
	case SortedKind:
		members, err := collection.DecodeSortedSet(content)
		return ScoreFields(members), err == nil
	case ListKind:
		elements, err := collection.DecodeList(content)
		return ElementFields(elements), err == nil
	}
	fields, err := decodeSingle(content)
	return fields, err == nil
}

// Fetch reads keys outside a transaction.
type Fetch func(keys [][]byte) ([]localtxn.Held, error)

// fetcher adapts a Fetch to the interface Reader, whose Peek returns no error. After a failure, it
// keeps the error in err and reports all keys as absent.
type fetcher struct {
	fetch Fetch
	err   error
}

func (f *fetcher) Peek(keys ...[]byte) (states []localtxn.Held) {
	if f.err == nil {
		states, f.err = f.fetch(keys)
	}
	if f.err != nil {
		return make([]localtxn.Held, len(keys))
	}
	return states
}

// scan is one step of Hash.Scan on a root that has been read.
func (f *fetcher) scan(key []byte, held localtxn.Held, cursor uint64, count int) (
	fields []Field, next uint64, err error) {
	h, err := decode(f, KindOf(held.Value), key, held)
	if err == nil {
		fields, next, err = h.Scan(cursor, count, true) // true: with the values
	}
	if f.err != nil {
		err = f.err
	}
	return fields, next, err
}

// bulkCount is the number of fields for which a step of Read or Check asks.
const bulkCount = 10_000

// maxReadAttempts limits how often Read repeats a step that a concurrent write has made fail.
const maxReadAttempts = 50

// Read reads a large hash in several steps, while clients may write it. Every field that exists
// throughout the call occurs in the result exactly once, with a value that it had during the call.
// The elements of a list are those of one moment. The result held is the last state of the key. If
// that is no longer a root, there are no fields.
func Read(fetch Fetch, key []byte) (fields []Field, held localtxn.Held, err error) {
	f := fetcher{fetch: fetch}
	var current root
	for cursor, attempt := uint64(0), 0; ; {
		held = f.Peek(key)[0]
		if f.err != nil || !IsRoot(held.Value) {
			return nil, held, f.err
		}

		if KindOf(held.Value) == ListKind {
			elements, err := readList(&f, key, &held)
			if err != nil || !IsRoot(held.Value) || KindOf(held.Value) == ListKind {
				return elements, held, err
			}
		}

		r, err := decodeRoot(held.Value)
		if err != nil {
			return nil, held, err
		}

		if r.id != current.id { // this is the first step, or the hash has been replaced
			current = r
			fields = nil
			cursor = 0
		}

		// A concurrent write makes a step fail with ErrCorrupt. Each retry reads the root again,
		// and asks for half as many fields.
		found, next, err := f.scan(key, held, cursor, bulkCount>>attempt)
		attempt++
		if errors.Is(err, ErrCorrupt) && attempt < maxReadAttempts {
			continue
		}

		fields = append(fields, found...)
		if err != nil || next == 0 {
			return fields, held, err
		}
		cursor = next
		attempt = 0
	}
}

// Join returns a large hash as a single value of at most maxBytes, for a store that cannot have
// pages. parts holds the pages and blobs by the suffix that ParsePart returns.
func Join(key, rootValue []byte, parts map[string][]byte, maxBytes int) (value []byte, ok bool) {
	// Read the hash from an imitation of a store: a key that is not a part is the root, and the
	// part without a suffix is the owner record. The root needs a version, because decode takes the
	// version 0 for an absent key.
	fields, _, err := Read(func(keys [][]byte) ([]localtxn.Held, error) {
		states := make([]localtxn.Held, len(keys))
		for i, k := range keys {
			switch _, suffix, isPart := ParsePart(k); {
			case !isPart:
				states[i] = localtxn.Held{Value: rootValue, Version: 1}
			case len(suffix) == 0:
				states[i].Value = owner{key: key}.encode()
			default:
				states[i].Value = parts[string(suffix)]
			}
		}
		return states, nil
	}, key)

	if err != nil {
		return nil, false
	}
	return Single(KindOf(rootValue), fields, maxBytes)
}

// claimPeriod is how long the parts of an unfinished import are kept.
const claimPeriod = 24 * time.Hour

// Claim is the destination of a large hash that an import writes in several requests. It has a new
// ID, so the import neither mixes with a live hash nor with one that is being swept. The steps are:
//
//  1. Write Pending at OwnerKey. The sweeper leaves the parts alone for claimPeriod.
//  2. Write the pages and blobs at PartKey, and verify them with Check.
//  3. In one transaction, on the condition that OwnerKey still holds Pending, write Root at Key and
//     Settled at OwnerKey.
//
// The sweeper changes the owner record before it deletes a part, so step 3 never commits an
// incomplete hash, however long the import takes.
type Claim struct {
	Key, OwnerKey, Pending []byte
	id                     ID
	kind                   Kind
}

// NewClaim returns a claim for the hash with the given owner record. prefix is added to its key.
func NewClaim(prefix string, record []byte, now time.Time) (*Claim, error) {
	o, err := decodeOwner(record)
	if err != nil {
		return nil, err
	}
	c := &Claim{Key: append([]byte(prefix), o.key...), id: newID(), kind: o.kind}
	c.OwnerKey = ownerKey(c.Key, c.id)
	c.Pending = owner{c.Key, now.Add(claimPeriod).UnixMilli(), c.kind}.encode()
	return c, nil
}

// IsList reports whether the claim is for a list, whose pages need ring.HasNewFeatures.
func (c *Claim) IsList() bool { return c.kind == ListKind }

// PartKey returns the key for the page or blob with a suffix that ParsePart has returned.
func (c *Claim) PartKey(suffix []byte) []byte { return slices.Concat(c.OwnerKey, suffix) }

// Settled returns the owner record for the end of the import, which no longer protects the parts.
// If it is written without the root, the sweeper deletes them.
func (c *Claim) Settled() []byte { return owner{key: c.Key, kind: c.kind}.encode() }

// IDOf returns the ID in a root.
func IDOf(rootValue []byte) (ID, error) {
	r, err := decodeRoot(rootValue)
	return r.id, err
}

// Root returns the root to write at Key: the original root from the imported data, with the ID of
// the claim.
func (c *Claim) Root(original []byte) ([]byte, error) {
	r, err := decodeRoot(original)
	r.id = c.id
	return r.encode(), err
}

// Check reads all parts of the hash, and returns ErrCorrupt unless it is complete. rootValue is the
// result of Root.
func (c *Claim) Check(fetch Fetch, rootValue []byte) error {
	r, err := decodeRoot(rootValue)
	if err != nil {
		return err
	}

	f := fetcher{fetch: fetch}
	if r.kind == ListKind {
		err := checkList(&f, c.Key, r)
		return cmp.Or(f.err, err)
	}

	held := localtxn.Held{Value: rootValue, Version: 1}
	// Verify the tree of a sorted set.
	for from := 0; r.kind == SortedKind && from < int(r.fields); from += bulkCount {
		t := openTree(openTable(&f, c.Key, r)) // a new one, which has no nodes in memory
		if _, err := t.collect(between(from, from+bulkCount)); err != nil {
			return cmp.Or(f.err, err)
		}
	}

	// Verify the pages and blobs, and that their fields add up to the totals of the root.
	for cursor := uint64(0); ; {
		found, next, err := f.scan(c.Key, held, cursor, bulkCount)
		if err != nil {
			return err
		}
		r.fields -= int64(len(found))
		r.totalBytes -= singleBytes(found)
		cursor = next
		if cursor == 0 {
			break
		}
	}

	if r.fields != 0 || r.totalBytes != 0 {
		return ErrCorrupt
	}
	return nil
}
