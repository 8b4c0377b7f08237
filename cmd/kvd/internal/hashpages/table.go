package hashpages

import (
	"bytes"
	"encoding/binary"
	"maps"
	"math/bits"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication"
)

// A page is split when the average page exceeds splitBytes, and two are merged when it falls below
// mergeBytes. The gap keeps a hash of constant size from doing both in turn.
const (
	splitBytes = 2048
	mergeBytes = splitBytes / 2
	// maxDepth is the number of bits of a digest that can select a page. See also Hash.Scan.
	maxDepth = 28
)

func minPagesFor(pageBytes int64) uint32 { return uint32(min(pageBytes/splitBytes+1, 1<<maxDepth)) }
func maxPagesFor(pageBytes int64) uint32 { return uint32(min(pageBytes/mergeBytes+1, 1<<maxDepth)) }

// position is the place of a name in the order of a scan, below 1<<maxDepth. A page of depth d
// holds the positions whose first d bits, reversed, are its number. A split divides that range into
// halves, so it does not change the order.
type position uint32

func (d digest) position() position {
	return position(binary.BigEndian.Uint32(d[:]) >> (32 - maxDepth))
}

// half returns the largest power of two that does not exceed the number of pages.
func (r *root) half() uint32 { return 1 << (bits.Len32(r.pages) - 1) }

func (r *root) pageAt(p position) uint32 {
	number := bits.Reverse32(uint32(p)<<(32-maxDepth)) & (2*r.half() - 1)
	if number >= r.pages {
		number -= r.half()
	}
	return number
}

func (r *root) depthOf(number uint32) int {
	depth := bits.Len32(r.pages) - 1
	if number >= r.half() || number < r.pages-r.half() {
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
type table struct {
	root
	from        Reader
	key         []byte // of the root
	ownerKey    []byte
	isOwned     bool   // the owner record has been checked
	storedPages uint32 // the number of pages before this command
	cache       map[uint32]*page
	blobs       map[int64][]byte // read or written; nil for a deleted blob
	dirtyBlobs  []int64

	cached, reserved int // numbers of entries
	hasNewTombstone  bool
}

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
	t := openTable(nil, key, root{kind: kind, id: id, seed: seed})
	t.pages = minPagesFor(estimatePageBytes(fields))
	for number := range t.pages {
		t.cache[number] = &page{isDirty: true}
	}
	for _, f := range fields {
		t.put(t.nameOf(f.Name), f.Value)
	}
	t.resize(min(t.pages, maxPagesFor(t.pageBytes)))
	if kind == SortedKind {
		buildTree(t, membersOf(fields))
	}
	return t
}

// ownerRecord returns the owner record that gives the parts to the root at key.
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

// Limits of one call of Peek.
const (
	maxPeekKeys  = 256
	maxPeekBytes = 1 << 20
)

// peek reads parts, and checks the owner record with the first of them.
func (t *table) peek(keys [][]byte) ([]replication.Held, error) {
	if t.isOwned {
		return t.from.Peek(keys...), nil
	}
	states := t.from.Peek(append(keys, t.ownerKey)...)
	o, err := decodeOwner(states[len(keys)].Value)
	if err != nil || !bytes.Equal(o.key, t.key) || o.keepUntil == sweeping {
		return nil, ErrCorrupt
	}
	t.isOwned = true
	return states, nil
}

// load reads the pages that are not cached.
func (t *table) load(numbers []uint32) error {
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
			expected := min(int64(len(b))*t.fields/max(t.pageBytes, 1), int64(len(b)/2))
			entries, err := decode(make([]entry, 0, max(expected, 0)*9/8+2), b)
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
	t.cached += n
	more := max(t.cached-t.reserved, 0)
	t.reserved += more
	return reserve(t.from, more*(entryBytes+fieldBytes))
}

// loadBlobs reads the blobs of those items that have one.
func (t *table) loadBlobs(items []*item) error {
	items = slices.DeleteFunc(items, func(it *item) bool { return it.blob == 0 })
	for len(items) > 0 {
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
	if e.name.blob != 0 {
		return digest(e.name.data).position()
	}
	return t.digestOf(e.name.data).position()
}

// loadNames loads the pages of names, and the other pages that are given.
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
	stored := n.data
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

// replace makes an item hold data. It reuses the item's blob.
func (t *table) replace(it *item, data []byte) {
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

func (t *table) writeBlob(number int64, data []byte) {
	t.cacheBlob(number, data)
	t.dirtyBlobs = append(t.dirtyBlobs, number)
}

// account adds an entry to the totals of the root, or subtracts it if sign is -1.
func (t *table) account(e *entry, sign int64) {
	t.fields += sign
	t.pageBytes += sign * (e.name.storedBytes() + e.value.storedBytes())
	t.totalBytes += sign * (itemBytes(e.name.size) + itemBytes(e.value.size))
}

func (t *table) put(n name, value []byte) {
	p, i := t.find(n)
	if i >= 0 {
		t.account(&p.entries[i], -1)
	} else {
		i = len(p.entries)
		p.entries = append(p.entries, entry{})
		t.replace(&p.entries[i].name, n.data)
	}
	t.replace(&p.entries[i].value, value)
	t.account(&p.entries[i], +1)
	p.isDirty = true
}

func (t *table) remove(n name) {
	p, i := t.find(n)
	if i < 0 {
		return
	}
	e := &p.entries[i]
	t.account(e, -1)
	t.replace(&e.name, nil)
	t.replace(&e.value, nil)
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
	names, err := t.loadNames(data, t.neededFor(pages))
	if err != nil {
		return err
	}
	t.resize(pages)
	for i, n := range names {
		t.put(n, fields[i].Value)
	}
	return t.shrink()
}

// shrink merges pages that have become too empty.
func (t *table) shrink() error {
	if t.fields < 0 || t.pageBytes < t.fields || t.totalBytes < 0 {
		return ErrCorrupt // the root is not the one that was written with these pages
	}
	pages := min(t.pages, maxPagesFor(t.pageBytes))
	if t.kind == SortedKind && t.storedPages > maxMergedPages {
		pages = max(pages, t.storedPages-maxMergedPages)
	}
	if err := t.load(t.neededFor(pages)); err != nil {
		return err
	}
	t.resize(pages)
	return nil
}

// neededFor returns the existing pages that a change to the given number of pages splits or merges.
func (t *table) neededFor(pages uint32) (numbers []uint32) {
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

// resize splits or merges pages. Those that neededFor returns must be loaded.
func (t *table) resize(pages uint32) {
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
	for number := t.pages; number < t.storedPages; number++ {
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

// dissolve returns all fields, and changes the table so that flush deletes all pages and blobs.
func (t *table) dissolve() ([]Field, error) {
	fields, err := t.all(true)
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
