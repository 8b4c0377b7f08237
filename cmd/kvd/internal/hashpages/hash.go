package hashpages

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/replication/localtxn"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A small hash is a single value. A large hash has a root, which is stored at the user's key, and
// parts, which are hidden keys in the same partition. The parts are the pages that hold the fields,
// the blobs that hold long names and values, and an owner record that names the key of the root.
// The [Sweeper] deletes parts whose root is gone. The package comment has the invariants.

// Errors of the operations on a hash. After each of them, nothing has been written.
var (
	ErrType    = errors.New("the value has another type")
	ErrCorrupt = errors.New("the collection stored at this key cannot be decoded, or a part of " +
		"it is missing: restore the key from a backup, or delete it")
	ErrTooLarge = errors.New("the hash or set is too large for this command: read it with HSCAN " +
		"or SSCAN, and write it with HSET or SADD")
	ErrRangeTooLarge = errors.New("the sorted set is too large for this command: read it with " +
		"ZSCAN or in smaller ranges, and write it with ZADD")
	ErrNoPages = errors.New("a large hash or set requires a linearizable bucket, and in a " +
		"cluster the current version of kvd on all members")

	ErrListTooLarge = fmt.Errorf("one command can read or search at most %d MiB of a list: use "+
		"smaller ranges", maxAllBytes>>20)
	ErrListTooLong = fmt.Errorf("a list can hold at most %d elements", maxListLen)
	ErrNoListPages = errors.New("a list above 1 MiB requires a linearizable bucket and feature " +
		"level 11: remove elements, or see kvd health")
)

// Reader reads the parts of a hash; see frontend.Txn. Peek has no error result. A read that fails
// returns an absent key, which this package takes for a missing part and reports as ErrCorrupt. The
// Reader must remember the real error, and report that instead.
type Reader interface {
	Peek(keys ...[]byte) []localtxn.Held
}

// The memory of decoded fields, besides their names and values.
const (
	fieldBytes = 48 // of a Field
	entryBytes = 80 // of an entry, which is a field in a page; see table.go
)

// reserve reserves memory that is about to be allocated, if the Reader is a frontend.Metered.
func reserve(from Reader, bytes int) error {
	if t, ok := from.(*frontend.Metered); ok && !t.ReserveScratch(bytes) {
		return memory.ErrShort
	}
	return nil
}

// A hash is a single value up to maxSingleBytes. With few fields it may be larger, because pages
// would save little, and Redis keeps such a hash in insertion order. A large hash becomes a single
// value again at minPagedBytes.
const (
	maxSingleBytes    = 16 << 10
	fewFields         = 128
	maxFewFieldsBytes = 64 << 10
	minPagedBytes     = 4 << 10
)

// IsLarge reports whether Create and Pairs divide fields into pages. They divide a sorted set or a
// list only if it does not fit in a single value, because pages take more space in a commit. A
// smaller one gets pages when a command writes it; see frontend.PrefersPages.
func IsLarge(kind Kind, fields []Field) bool {
	size := singleBytes(fields)
	if kind == SortedKind || kind == ListKind {
		return sortedBytes(int64(len(fields)), size) > collection.MaxBytes
	}
	return size > maxFewFieldsBytes || (size > maxSingleBytes && len(fields) > fewFields)
}

// Hash is a hash or a set of either format during one command. A key that does not exist is an
// empty one.
type Hash struct {
	txn    frontend.Txn
	kind   Kind
	key    []byte
	expiry frontend.Expiry
	fields []Field // of a single value
	table  *table  // the pages of a large hash (table.go); nil for a single value
}

// Open reads the hash or the set at a key, which includes the bucket prefix.
func Open(t frontend.Txn, kind Kind, key []byte) (Hash, error) {
	h, err := decode(t, kind, key, t.Get(key))
	h.txn = t
	return h, err
}

func decode(from Reader, kind Kind, key []byte, held localtxn.Held) (h Hash, err error) {
	h.kind = kind
	h.key = key
	h.expiry.At = held.Expires
	switch content, hasKind := bytes.CutPrefix(held.Value, headers[kind]); {
	case held.Version == 0:
		// The key does not exist, which is an empty hash.
	case !hasKind:
		err = ErrType
	case !IsRoot(held.Value):
		h.fields, err = decodeSingle(content)
		if err == nil {
			err = reserve(from, cap(h.fields)*fieldBytes)
		}
	default:
		var r root
		r, err = decodeRoot(held.Value)
		if err == nil {
			h.table = openTable(from, key, r)
		}
	}

	return h, err
}

// StoredBytes returns the size of a stored value of any type, including the fields of a large hash.
func StoredBytes(value []byte) int64 {
	r, _ := decodeRoot(value) // a value that is not a root has no parts, and totalBytes is 0
	return int64(len(value)) + r.totalBytes
}

// Len returns the number of fields.
func (h *Hash) Len() int64 {
	if h.table != nil {
		return h.table.fields
	}
	return int64(len(h.fields))
}

// Bytes returns the size of all names and values, each with its length.
func (h *Hash) Bytes() int64 {
	if h.table != nil {
		return h.table.totalBytes
	}
	return singleBytes(h.fields)
}

// finder returns a function that finds a name among the fields of a single value, or returns -1.
// It builds an index if there will be several lookups; the caller must add new fields to it.
func (h *Hash) finder(lookups int) (find func(name []byte) int, index map[string]int) {
	if lookups < 4 {
		return func(name []byte) int {
			isNamed := func(f Field) bool { return bytes.Equal(f.Name, name) }
			return slices.IndexFunc(h.fields, isNamed)
		}, nil
	}

	index = make(map[string]int, len(h.fields))
	for i, f := range h.fields {
		index[string(f.Name)] = i
	}

	return func(name []byte) int {
		if i, ok := index[string(name)]; ok {
			return i
		}
		return -1
	}, index
}

// Values returns the values of fields, with nil for those that do not exist.
func (h *Hash) Values(names [][]byte) ([][]byte, error) {
	values := make([][]byte, len(names))
	t := h.table
	if t == nil {
		find, _ := h.finder(len(names))
		for i, name := range names {
			if at := find(name); at >= 0 {
				values[i] = h.fields[at].Value
			}
		}
		return values, nil
	}

	loaded, err := t.loadNames(names, nil)
	if err != nil {
		return nil, err
	}

	var items []*item
	var places []int // the index of each item in values
	for i, n := range loaded {
		if p, at := t.find(n); at >= 0 {
			items = append(items, &p.entries[at].value)
			places = append(places, i)
		}
	}

	if err := t.loadBlobs(slices.Clone(items)); err != nil {
		return nil, err
	}

	for i, it := range items {
		values[places[i]] = t.dataOf(it)
	}
	return values, nil
}

// Value returns the value of a field, or nil if it does not exist.
func (h *Hash) Value(name []byte) ([]byte, error) {
	values, err := h.Values([][]byte{name})
	if err != nil {
		return nil, err
	}
	return values[0], nil
}

// ValueLen returns the length of the value of a field, without reading a long value.
func (h *Hash) ValueLen(name []byte) (size int, exists bool, err error) {
	if h.table == nil {
		value, err := h.Value(name)
		return len(value), value != nil, err
	}
	loaded, err := h.table.loadNames([][]byte{name}, nil)
	if err != nil {
		return 0, false, err
	}
	if p, at := h.table.find(loaded[0]); at >= 0 {
		return p.entries[at].value.size, true, nil
	}
	return 0, false, nil
}

// Set writes fields, and returns how many of them are new. It must be the last call on h.
func (h *Hash) Set(fields ...Field) (added int64, err error) {
	had := h.Len()
	if h.table != nil {
		if err := h.table.set(fields); err != nil {
			return 0, err
		}
		return h.Len() - had, h.saveTable()
	}

	find, index := h.finder(len(fields))
	for _, f := range fields {
		if at := find(f.Name); at >= 0 {
			h.fields[at].Value = f.Value
			continue
		}
		h.fields = append(h.fields, f)
		if index != nil {
			index[string(f.Name)] = len(h.fields) - 1
		}
	}
	Create(h.txn, h.kind, h.key, h.fields, h.expiry)
	return h.Len() - had, nil
}

// Delete deletes fields, and returns how many of them existed. Deleting the last field deletes the
// key. It must be the last call on h.
func (h *Hash) Delete(names [][]byte) (removed int64, err error) {
	had := h.Len()
	if h.table == nil {
		gone := make(map[string]bool, len(names))
		for _, name := range names {
			gone[string(name)] = true
		}
		h.fields = slices.DeleteFunc(h.fields, func(f Field) bool { return gone[string(f.Name)] })
		if h.Len() < had {
			Create(h.txn, h.kind, h.key, h.fields, h.expiry)
		}
		return had - h.Len(), nil
	}

	if err := h.table.removeNames(names); err != nil || h.Len() == had {
		return 0, err
	}
	removed = had - h.Len()
	return removed, h.saveTable()
}

// Create replaces the value of a key with fields, which have distinct names, in the format that
// suits their size. Without fields it deletes the key. Pages must be written together with their
// root, so a transaction that is not atomic always gets a single value.
func Create(t frontend.Txn, kind Kind, key []byte, fields []Field, expiry frontend.Expiry) {
	switch {
	case len(fields) == 0:
		t.Delete(key)
	case !IsLarge(kind, fields) || !frontend.IsAtomic(t):
		expiry.Put(t, key, encodeSingle(kind, fields))
	default:
		createPages(t, kind, key, fields, expiry)
	}
}

// createPages writes a new large hash: its root, its owner record and its pages.
func createPages(t frontend.Txn, kind Kind, key []byte, fields []Field, expiry frontend.Expiry) {
	buildTable(kind, key, newID(), newID(), fields).create(t, expiry) // an ID, and a seed
}

// maxTxnWrites is the number of writes that every release accepts in one transaction.
const maxTxnWrites = 4096

// saveTable writes the changes of a large hash.
func (h *Hash) saveTable() error {
	t := h.table
	if !frontend.IsAtomic(h.txn) {
		return ErrNoPages
	}

	if t.totalBytes <= wire.MaxObjectValueBytes && t.maxWrites() > maxTxnWrites {
		// The changes may exceed the writes of one transaction, but a cluster must accept every
		// command whose result would fit in a single value. A new hash of that size fits in one
		// transaction, so create one, and leave the old parts to the sweeper.
		fields, err := t.all(true) // with their values
		if err == nil {
			Create(h.txn, h.kind, h.key, fields, h.expiry)
		}
		return err
	}

	if t.fields > 0 && t.totalBytes > minPagedBytes {
		h.expiry.Put(h.txn, h.key, t.root.encode())
	} else { // the hash is empty, or small enough to be a single value again
		fields, err := t.dissolve()
		if err != nil {
			return err
		}
		Create(h.txn, h.kind, h.key, fields, h.expiry)
		h.txn.Delete(t.ownerKey)
	}
	t.flushTo(h.txn)
	return nil
}

// Copy writes the value of any type that the transaction has just read from one key to another key,
// with its expiry. A large hash gets parts of its own.
func Copy(t frontend.Txn, from, to []byte, held localtxn.Held) error {
	if !IsRoot(held.Value) {
		t.Put(to, held.Value, held.Expires)
		return nil
	}

	if KindOf(held.Value) == ListKind {
		return copyList(t, from, to, held)
	}

	h, err := Open(t, KindOf(held.Value), from)
	if err != nil {
		return err
	}
	if h.kind == SortedKind {
		return copySorted(&h, to)
	}
	if !frontend.IsAtomic(t) && headerBytes+h.table.totalBytes > wire.MaxObjectValueBytes {
		return ErrTooLarge
	}

	fields, err := h.All(true) // with their values
	if err == nil {
		Create(t, h.kind, to, fields, h.expiry)
	}
	return err
}

func copyList(t frontend.Txn, from, to []byte, held localtxn.Held) error {
	// This read makes the root the guard of its parts again; see frontend.Txn.Peek.
	l, err := OpenList(t, from, t.Get(from).Value, func(int64) error { return nil })
	if err != nil {
		return err
	}
	elements, err := l.Range(0, l.Len())
	if err != nil {
		return err
	}
	return CreateList(t, to, elements, frontend.Expiry{At: held.Expires})
}

func copySorted(h *Hash, to []byte) error {
	if !frontend.IsAtomic(h.txn) && sortedBytes(h.Len(), h.Bytes()) > collection.MaxBytes {
		return ErrRangeTooLarge
	}
	z := SortedSet{txn: h.txn, tree: openTree(h.table)}
	members, err := z.Range(0, z.Len())
	if err != nil {
		return err
	}
	return CreateSorted(h.txn, to, members, h.expiry)
}

// Move is like Copy, but also deletes the first key. Within a partition, the parts of a large hash
// stay where they are, and only the owner record changes. Between partitions they are copied,
// because parts must be in the partition of their root. That holds even on a standalone node, which
// may be converted to a cluster.
func Move(t frontend.Txn, from, to []byte, held localtxn.Held) error {
	if IsRoot(held.Value) && !frontend.IsAtomic(t) {
		return frontend.ErrSeveralKeys
	}

	if IsRoot(held.Value) && ring.PartitionOf(from) == ring.PartitionOf(to) {
		h, err := Open(t, KindOf(held.Value), from)
		if err == nil {
			_, err = h.table.peek(nil) // checks the owner record
		}
		if err != nil {
			return err
		}
		t.Put(h.table.ownerKey, h.table.ownerRecord(to), 0)
		t.Put(to, held.Value, held.Expires)
	} else if err := Copy(t, from, to, held); err != nil {
		return err
	}
	t.Delete(from)
	return nil
}
