package eviction

import (
	"bytes"
	"context"

	"kvd/replication/ring"
)

// pageWorkers is the number of collections whose pages are deleted concurrently.
const pageWorkers = 4

// CollectionID identifies a large Redis collection. Such a collection is stored as several records:
// a root under the client's key, pages with the elements, and an owner record that names the key of
// the root. Pages and owner record have companion keys, which are internal keys in the root's
// partition. The ID is in the value of the root, and in the keys of the others.
type CollectionID [16]byte

// CollectionOf returns the ID of the collection whose root is the given value, or else the zero ID.
// The Redis front end defines the format. A wrong result would only distort the sizes in the
// census, because the front end reads the root itself before it deletes any page.
func CollectionOf(value []byte) (id CollectionID) {
	const typeOffset, idOffset = 5, 17
	const head, rootMark = "\x00kvd\x00", "\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff"
	if len(value) >= idOffset+len(id) && bytes.HasPrefix(value, []byte(head)) &&
		bytes.HasPrefix(value[typeOffset+1:], []byte(rootMark)) {
		copy(id[:], value[idOffset:])
	}
	return id
}

// collection is what a census has found of one large collection.
type collection struct {
	root     *Record // nil if the collection has been deleted
	ownerKey []byte
	pages    int64 // including the owner record
	bytes    int64 // of the pages
}

// collections joins the roots of a bucket with their pages, which a scan may find in any order.
type collections map[CollectionID]*collection

// add reports whether a record is a page or a root, and then adds it to its collection.
func (all collections) add(r Record) bool {
	id, suffix, isPage := ring.ParseHashPart(r.Key)
	if !isPage {
		id = r.RootOf
	}
	if r.IsTombstone || id == (CollectionID{}) {
		return false
	}

	if all[id] == nil {
		all[id] = new(collection)
	}

	switch c := all[id]; {
	case isPage:
		c.pages++
		c.bytes += r.Bytes
		if len(suffix) == 0 { // the owner record has the key of a page, without a suffix
			c.ownerKey = r.Key
		}
	case c.root == nil:
		c.root = new(r)
	default: // a client has copied the root to another key
		return false
	}

	return true
}

// reclaimPages deletes the pages of the chosen collections, if they have lost their root. The Redis
// front end checks that and deletes them, through the function that was passed to Evictor.Run.
func (e *Evictor) reclaimPages(ctx context.Context, all collections,
	isChosen func(root *Record) bool) error {
	var owners [][]byte
	for _, c := range all {
		if e.reclaim != nil && c.ownerKey != nil && isChosen(c.root) {
			owners = append(owners, c.ownerKey)
		}
	}
	return forEach(ctx, owners, pageWorkers, e.reclaim)
}
