package hashpages

import (
	"bytes"
	"encoding/binary"
	"maps"
	"math/bits"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/localtxn"
)

// The fields of a large hash are assigned to pages by linear hashing (Litwin, 1980). The table
// grows and shrinks by one page at a time, so no command has to rehash all fields. It needs no
// directory either: the number of pages alone determines the page of a name.
//
// Pages are numbered from 0. A page of depth d holds the names whose hash has the page's number in
// its lowest d bits. To add page n, the table splits its parent, which is n without its highest
// bit. Both pages then use one more bit. Pages are thus split in the order of their numbers, no
// matter which is fullest, and a round of splits doubles the table. A merge undoes the latest
// split. With six pages, the current round began with four, and has split the first two:
//
//	page        0    1    2   3   4    5
//	hash bits   000  001  10  11  100  101
//	depth       3    3    2   2   3    3
//
// A scan must not miss fields when pages are split or merged between its steps. As in the SCAN of
// Redis, it therefore visits the hashes in the order of their reversed bits; see position.

// A page is split when the average page exceeds splitBytes, and two are merged when it falls below
// mergeBytes. The gap keeps a hash of constant size from doing both in turn.
const (
	splitBytes = 2048
	mergeBytes = splitBytes / 2
	// maxDepth is the number of bits of a digest that can select a page. See also Hash.Scan.
	maxDepth = 28
)

// minPagesFor and maxPagesFor bound the number of pages for entries of a total size.
func minPagesFor(pageBytes int64) uint32 { return uint32(min(pageBytes/splitBytes+1, 1<<maxDepth)) }
func maxPagesFor(pageBytes int64) uint32 { return uint32(min(pageBytes/mergeBytes+1, 1<<maxDepth)) }

// position is the place of a name in the order of a scan, below 1<<maxDepth. It is the first
// maxDepth bits of the name's digest, and the hash of the name is the position with its bits
// reversed. The positions of one page thus share their highest bits, and form a contiguous range. A
// split divides that range into halves, so it does not change the order.
type position uint32

func (d digest) position() position {
	return position(binary.BigEndian.Uint32(d[:]) >> (32 - maxDepth))
}

// roundBase returns the number of pages with which the current round of splits began: the largest
// power of two that does not exceed the number of pages.
func (r *root) roundBase() uint32 { return 1 << (bits.Len32(r.pages) - 1) }

// pageAt returns the number of the page that holds a position.
func (r *root) pageAt(p position) uint32 {
	number := bits.Reverse32(uint32(p)<<(32-maxDepth)) & (2*r.roundBase() - 1)
	if number >= r.pages { // this round has not created the page yet, so its parent has the names
		number -= r.roundBase()
	}
	return number
}

// depthOf returns the number of hash bits that select a page.
func (r *root) depthOf(number uint32) int {
	depth := bits.Len32(r.pages) - 1
	// A page has one more bit if this round has created it, or has split it.
	if number >= r.roundBase() || number < r.pages-r.roundBase() {
		depth++
	}
	return depth
}

// rangeOf returns the positions of a page, from start to before end.
func (r *root) rangeOf(number uint32) (start, end position) {
	start = position(bits.Reverse32(number) >> (32 - maxDepth))
	return start, start + 1<<(maxDepth-r.depthOf(number))
}

// parentOf returns the page from which a page other than the first was split.
func parentOf(number uint32) uint32 { return number - 1<<(bits.Len32(number)-1) }

// table is a large hash during one command. It caches the parts that it reads, and buffers its
// changes until flush, so that a failed read leaves nothing written.
//
// The root is the value at the key of the hash. Its parts are hidden keys: the pages, the blobs,
// each of which holds a name or value that is too long for a page, and the owner record, which
// names the key of the root; see the package comment. A sorted set can also have range tombstones,
// which remove a range of scores without rewriting pages; see tombstones.go.
//
// Only the methods that return an error read from the store. The others work on the cache, so an
// operation first loads all pages that it needs, in as few round trips as possible.
type table struct {
	root           // with the changes of this command
	from           Reader
	key            []byte           // of the root
	ownerKey       []byte           // of the owner record; a prefix of the keys of all parts
	isOwnerChecked bool             // the owner record has been checked
	storedPages    uint32           // the number of pages before this command
	cache          map[uint32]*page // by page number
	blobs          map[int64][]byte // by blob number, as read or written; nil for a deleted blob
	dirtyBlobs     []int64          // the blobs that flush must write or delete

	cachedEntries   int  // the capacity of the pages that load has cached
	reservedEntries int  // the entries whose memory is reserved: the peak of cachedEntries
	hasNewTombstone bool // this command has added a range tombstone; see purge
}

// page is a decoded page. Its entries are in no particular order.
type page struct {
	entries []entry
	isDirty bool
}

func openTable(from Reader, key []byte, r root) *table {
	return &table{root: r, from: from, key: key, ownerKey: ownerKey(key, r.id),
		storedPages: r.pages, cache: map[uint32]*page{}}
}

// buildTable returns a new table with the fields.
func buildTable(kind Kind, key []byte, id ID, seed [16]byte, fields []Field) *table {
	if kind == ListKind {
		return buildList(key, id, seed, ElementsOf(fields))
	}

	t := openTable(nil, key, root{kind: kind, id: id, seed: seed})
	t.pages = minPagesFor(estimatePageBytes(fields))
	for number := range t.pages {
		t.cache[number] = &page{isDirty: true}
	}

	for _, f := range fields {
		t.put(t.nameOf(f.Name), f.Value)
	}
	t.resize(min(t.pages, maxPagesFor(t.pageBytes))) // the estimate may have been too high

	if kind == SortedKind {
		buildTree(t, membersOf(fields))
	}
	return t
}

// create writes a table that has been built: its root, its owner record and its other parts.
func (t *table) create(txn frontend.Txn, expiry frontend.Expiry) {
	expiry.Put(txn, t.key, t.root.encode())
	txn.Put(t.ownerKey, t.ownerRecord(t.key), 0)
	t.flushTo(txn)
}

// ownerRecord returns the encoded owner record, which says that the parts belong to the root at
// key.
func (r *root) ownerRecord(key []byte) []byte { return owner{key: key, kind: r.kind}.encode() }

// estimatePageBytes returns an upper bound of what fields add to the pages.
func estimatePageBytes(fields []Field) (size int64) {
	const referenceBytes = int64(binary.MaxVarintLen32 + binary.MaxVarintLen64 + len(digest{}))
	for _, f := range fields {
		for _, n := range [...]int{len(f.Name), len(f.Value)} {
			if n > maxInlineBytes {
				size += referenceBytes
			} else {
				size += itemBytes(n)
			}
		}
	}
	return size
}

// Limits of one call of Reader.Peek, which reads several keys at once.
const (
	maxPeekKeys  = 1024
	maxPeekBytes = 1 << 20
)

// peek reads pages or nodes. The first read of a table also fetches the owner record, and verifies
// that the parts belong to this root and that the sweeper has not begun to delete them.
func (t *table) peek(keys [][]byte) ([]localtxn.Held, error) {
	if t.isOwnerChecked {
		states := t.from.Peek(keys...)
		return states, t.resolveStaged(states)
	}

	states := t.from.Peek(append(keys, t.ownerKey)...)
	o, err := decodeOwner(states[len(keys)].Value)
	if err != nil || !bytes.Equal(o.key, t.key) || o.keepUntil == sweeping {
		return nil, ErrCorrupt
	}
	t.isOwnerChecked = true
	return states, t.resolveStaged(states)
}

// load reads the pages that are not cached.
func (t *table) load(numbers []uint32) error {
	// The pages of a sorted set can still hold members that a range tombstone has removed.
	// decodeLive omits them.
	decode := decodeEntries
	if t.kind == SortedKind {
		decode = t.removed.decodeLive
	}

	numbers = slices.DeleteFunc(numbers, func(n uint32) bool { return t.cache[n] != nil })
	slices.Sort(numbers)
	for chunk := range slices.Chunk(slices.Compact(numbers), maxPeekKeys) {
		keys := make([][]byte, len(chunk), len(chunk)+1)
		for i, number := range chunk {
			keys[i] = partKey(t.ownerKey, pageLetter, int64(number))
		}

		states, err := t.peek(keys)
		if err != nil {
			return err
		}

		for i, number := range chunk {
			b, err := t.checkPage(number, states[i].Value)
			if err != nil {
				return err
			}

			// Allocate for entries of the average size, with a little to spare. An entry takes at
			// least two bytes.
			expected := min(int64(len(b))*t.fields/max(t.pageBytes, 1), int64(len(b)/2))
			capacity := max(expected, 0)*9/8 + 2
			entries, err := decode(make([]entry, 0, capacity), b)
			if err != nil {
				return err
			}
			if err := t.reserveEntries(cap(entries)); err != nil {
				return err
			}
			t.cache[number] = &page{entries: entries}
		}
	}

	return nil
}

// reserveEntries reserves memory for n more cached entries, each with its Field.
func (t *table) reserveEntries(n int) error {
	t.cachedEntries += n
	more := max(t.cachedEntries-t.reservedEntries, 0)
	t.reservedEntries += more
	return reserve(t.from, more*(entryBytes+fieldBytes))
}

// loadBlobs reads the blobs of those items that have one, and verifies them against the digests in
// the items. It modifies the slice.
func (t *table) loadBlobs(items []*item) error {
	items = slices.DeleteFunc(items, func(it *item) bool { return it.blob == 0 })
	for len(items) > 0 {
		// Collect as many blobs as one call of Peek may read, but at least one.
		var wanted []*item
		var keys [][]byte
		for size := 0; len(items) > 0 && len(keys) < maxPeekKeys; items = items[1:] {
			it := items[0]
			if t.blobs[it.blob] != nil || slices.Contains(wanted, it) {
				continue
			}
			if len(keys) > 0 && it.size > maxPeekBytes-size {
				break
			}
			size += it.size
			wanted = append(wanted, it)
			keys = append(keys, partKey(t.ownerKey, blobLetter, it.blob))
		}

		if len(keys) == 0 {
			break
		}

		for i, state := range t.from.Peek(keys...) {
			it := wanted[i]
			if len(state.Value) != it.size || t.digestOf(state.Value) != digest(it.data) {
				return ErrCorrupt
			}
			t.cacheBlob(it.blob, state.Value)
		}
	}

	return nil
}

func (t *table) cacheBlob(number int64, data []byte) {
	if t.blobs == nil {
		t.blobs = map[int64][]byte{}
	}
	t.blobs[number] = data
}

// dataOf returns the content of an item. Its blob must have been loaded.
func (t *table) dataOf(it *item) []byte {
	if it.blob == 0 {
		return it.data
	}
	return t.blobs[it.blob]
}

// name is the name of a field with its digest.
type name struct {
	data   []byte
	digest digest
}

func (t *table) nameOf(data []byte) name { return name{data, t.digestOf(data)} }

func (t *table) positionOf(e *entry) position {
	if e.name.blob != 0 { // the item holds the digest of a long name
		return digest(e.name.data).position()
	}
	return t.digestOf(e.name.data).position()
}

// loadNames computes the digests of names and loads their pages. It loads the pages in others with
// the same reads.
func (t *table) loadNames(data [][]byte, others []uint32) ([]name, error) {
	names := make([]name, len(data))
	for i := range data {
		names[i] = t.nameOf(data[i])
		others = append(others, t.pageAt(names[i].digest.position()))
	}
	return names, t.load(others)
}

// find returns the page of a name, which must be loaded, and its index there or -1.
func (t *table) find(n name) (*page, int) {
	p := t.cache[t.pageAt(n.digest.position())]
	stored := n.data // what the page holds for this name
	if len(n.data) > maxInlineBytes {
		stored = n.digest[:]
	}
	for i := range p.entries {
		if it := &p.entries[i].name; it.size == len(n.data) && bytes.Equal(it.data, stored) {
			return p, i
		}
	}
	return p, -1
}

// setItem makes an item hold data: inline if it is short, and otherwise in a blob. It reuses the
// item's blob, or deletes it if it is no longer needed.
func (t *table) setItem(it *item, data []byte) {
	if len(data) <= maxInlineBytes {
		if it.blob != 0 {
			t.writeBlob(it.blob, nil)
		}
		*it = item{data: data, size: len(data)}
		return
	}

	if it.blob == 0 {
		t.lastBlob++
		it.blob = t.lastBlob
	}
	sum := t.digestOf(data)
	it.data = sum[:]
	it.size = len(data)
	t.writeBlob(it.blob, data)
}

// writeBlob buffers a write of a blob. nil deletes the blob.
func (t *table) writeBlob(number int64, data []byte) {
	t.cacheBlob(number, data)
	t.dirtyBlobs = append(t.dirtyBlobs, number)
}

// addToTotals adds an entry to the totals of the root, or subtracts it if sign is -1.
func (t *table) addToTotals(e *entry, sign int64) {
	t.fields += sign
	t.pageBytes += sign * (e.name.storedBytes() + e.value.storedBytes())
	t.totalBytes += sign * (itemBytes(e.name.size) + itemBytes(e.value.size))
}

// put adds or overwrites a field. Its page must be loaded.
func (t *table) put(n name, value []byte) {
	p, i := t.find(n)
	if i >= 0 {
		t.addToTotals(&p.entries[i], -1)
	} else {
		i = len(p.entries)
		p.entries = append(p.entries, entry{})
		t.setItem(&p.entries[i].name, n.data)
	}
	t.setItem(&p.entries[i].value, value)
	t.addToTotals(&p.entries[i], +1)
	p.isDirty = true
}

// remove deletes a field and its blobs, if it exists. Its page must be loaded.
func (t *table) remove(n name) {
	p, i := t.find(n)
	if i < 0 {
		return
	}

	e := &p.entries[i]
	t.addToTotals(e, -1)
	t.setItem(&e.name, nil)
	t.setItem(&e.value, nil)
	p.entries = slices.Delete(p.entries, i, i+1)
	p.isDirty = true
}

// removeNames removes the fields that exist among names.
func (t *table) removeNames(names [][]byte) error {
	loaded, err := t.loadNames(names, nil)
	if err != nil {
		return err
	}
	for _, n := range loaded {
		t.remove(n)
	}
	return t.shrink()
}

// set writes fields. It splits pages first, so that no page grows long during a large command.
func (t *table) set(fields []Field) error {
	data := make([][]byte, len(fields))
	for i, f := range fields {
		data[i] = f.Name
	}

	pages := max(t.pages, minPagesFor(t.pageBytes+estimatePageBytes(fields)))
	names, err := t.loadNames(data, t.pagesToResize(pages))
	if err != nil {
		return err
	}

	t.resize(pages)
	for i, n := range names {
		t.put(n, fields[i].Value)
	}

	return t.shrink() // the estimate counted overwritten fields as new
}

// shrink merges pages that have become too empty.
func (t *table) shrink() error {
	if t.fields < 0 || t.pageBytes < t.fields || t.totalBytes < 0 {
		return ErrCorrupt // the root is not the one that was written with these pages
	}

	pages := min(t.pages, maxPagesFor(t.pageBytes))
	// A range tombstone can remove most members at once, and one transaction could not merge all
	// the pages that become too empty.
	if t.kind == SortedKind && t.storedPages > maxMergedPages {
		pages = max(pages, t.storedPages-maxMergedPages)
	}

	if err := t.load(t.pagesToResize(pages)); err != nil {
		return err
	}
	t.resize(pages)
	return nil
}

// pagesToResize returns the existing pages that a change to the given number of pages splits or
// merges.
func (t *table) pagesToResize(pages uint32) (numbers []uint32) {
	for n := min(pages, t.pages); n < max(pages, t.pages); n++ {
		if parentOf(n) < t.pages {
			numbers = append(numbers, parentOf(n))
		}
		if n < t.pages {
			numbers = append(numbers, n)
		}
	}
	return numbers
}

// resize splits or merges pages until there are the given number. Those that pagesToResize returns
// must be loaded.
func (t *table) resize(pages uint32) {
	// Split: once the new page is counted, pageAt tells which entries of its parent move to it.
	for t.pages < pages {
		number := t.pages
		parent := t.cache[parentOf(number)]
		child := &page{isDirty: true}
		t.pages++
		parent.entries = slices.DeleteFunc(parent.entries, func(e entry) bool {
			moves := t.pageAt(t.positionOf(&e)) == number
			if moves {
				child.entries = append(child.entries, e)
			}
			return moves
		})
		t.cache[number] = child
		parent.isDirty = true
	}

	// Merge: the last page returns its entries to its parent.
	for t.pages > pages {
		t.pages--
		parent := t.cache[parentOf(t.pages)]
		parent.entries = append(parent.entries, t.cache[t.pages].entries...)
		parent.isDirty = true
		delete(t.cache, t.pages)
	}
}

// maxWrites returns an upper bound of the keys that the command changes, including the root and the
// owner record.
func (t *table) maxWrites() int {
	// If the hash becomes a single value, it is so small that it has at most this many blobs left.
	const maxDissolvedBlobs = minPagedBytes / maxInlineBytes
	return 2 + int(max(t.pages, t.storedPages)) + len(t.dirtyBlobs) + maxDissolvedBlobs
}

// flush calls write for the pages and blobs that have changed. A nil value means a delete.
func (t *table) flush(write func(key, value []byte)) {
	for _, number := range slices.Sorted(maps.Keys(t.cache)) {
		if p := t.cache[number]; p.isDirty {
			write(partKey(t.ownerKey, pageLetter, int64(number)), t.encodePage(number, p.entries))
			p.isDirty = false
		}
	}

	for number := t.pages; number < t.storedPages; number++ { // these pages have been merged
		write(partKey(t.ownerKey, pageLetter, int64(number)), nil)
	}

	slices.Sort(t.dirtyBlobs)
	for _, number := range slices.Compact(t.dirtyBlobs) {
		write(partKey(t.ownerKey, blobLetter, number), t.blobs[number])
	}

	t.storedPages = t.pages
	t.dirtyBlobs = nil
}

// flushTo is flush for a transaction.
func (t *table) flushTo(txn frontend.Txn) {
	t.flush(func(key, value []byte) {
		if value == nil {
			txn.Delete(key)
		} else {
			txn.Put(key, value, 0)
		}
	})
}

// dissolve prepares the conversion to a single value. It returns all fields, and changes the table
// so that flush deletes all pages and blobs.
func (t *table) dissolve() ([]Field, error) {
	fields, err := t.all(true) // true: with the values
	if err != nil {
		return nil, err
	}
	for _, number := range slices.Collect(maps.Keys(t.blobs)) {
		t.writeBlob(number, nil)
	}
	t.pages = 0
	t.cache = nil
	return fields, nil
}
