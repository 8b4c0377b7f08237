package hashpages

import (
	"cmp"
	"encoding/binary"
	"math/rand/v2"
	"slices"

	"kvd/cmd/kvd/internal/collection"
)

// This file reads many fields of a hash: all of them, the next ones of a scan, or a random sample.
//
// A small hash is a single value, whose fields are in Hash.fields; Hash.table is then nil. A large
// one is a table of pages, each of which has one entry for each of its fields (table.go). A long
// name or value is stored outside its page, as a blob (format.go). A scan visits the entries in the
// order of their positions, which are derived from the seeded hashes of their names.

const (
	// maxAllBytes limits what All reads. A transaction could not read much more, so All fails at
	// once instead of trying.
	maxAllBytes = 48 << 20
	// maxScanBytes is the amount of data after which a step of a scan ends.
	maxScanBytes = 1 << 20
)

// All returns all fields. Those of a small hash are in insertion order. Without withValues, the
// values may be missing.
func (h *Hash) All(withValues bool) ([]Field, error) {
	if h.table == nil {
		return h.fields, nil
	}
	return h.table.all(withValues)
}

// Each calls visit with the result of All in parts, and keeps only one part decoded. It must be the
// last call on h.
func (h *Hash) Each(withValues bool, visit func(fields []Field)) error {
	t := h.table
	if t == nil {
		visit(h.fields)
		return nil
	}
	if t.pageBytes > maxAllBytes || (withValues && t.totalBytes > maxAllBytes) {
		return ErrTooLarge
	}

	const step = 128 // pages
	visited := int64(0)
	var entries []*entry
	for first := uint32(0); first < t.pages; first += step {
		end := min(first+step, t.pages)
		if err := t.load(pageNumbers(first, end)); err != nil {
			return err
		}

		entries = entries[:0]
		for number := first; number < end; number++ {
			entries = t.cache[number].appendTo(entries)
		}

		fields, err := t.fieldsOf(entries, withValues)
		if err != nil {
			return err
		}

		visit(fields)
		visited += int64(len(fields))
		clear(t.cache)
		clear(t.blobs)
		t.cachedEntries = 0
	}

	if visited != t.fields {
		return ErrCorrupt
	}
	return nil
}

func pageNumbers(first, end uint32) []uint32 {
	numbers := make([]uint32, end-first)
	for i := range numbers {
		numbers[i] = first + uint32(i)
	}
	return numbers
}

func (t *table) all(withValues bool) ([]Field, error) {
	if withValues && t.totalBytes > maxAllBytes {
		return nil, ErrTooLarge
	}
	entries, err := t.allEntries()
	if err != nil {
		return nil, err
	}
	return t.fieldsOf(entries, withValues)
}

func (t *table) allEntries() ([]*entry, error) {
	if t.pageBytes > maxAllBytes || t.pages > maxPagesFor(maxAllBytes) {
		return nil, ErrTooLarge
	}
	if err := t.load(pageNumbers(0, t.pages)); err != nil {
		return nil, err
	}
	entries := make([]*entry, 0, t.fields)
	for number := range t.pages {
		entries = t.cache[number].appendTo(entries)
	}
	if int64(len(entries)) != t.fields {
		return nil, ErrCorrupt
	}
	return entries, nil
}

func (p *page) appendTo(entries []*entry) []*entry {
	for i := range p.entries {
		entries = append(entries, &p.entries[i])
	}
	return entries
}

// fieldsOf reads the blobs of entries, and returns their fields.
func (t *table) fieldsOf(entries []*entry, withValues bool) ([]Field, error) {
	var long []*item
	for _, e := range entries {
		if e.name.blob != 0 {
			long = append(long, &e.name)
		}
		if e.value.blob != 0 && withValues {
			long = append(long, &e.value)
		}
	}

	if err := t.loadBlobs(long); err != nil {
		return nil, err
	}

	fields := make([]Field, len(entries))
	for i, e := range entries {
		fields[i] = Field{t.dataOf(&e.name), t.dataOf(&e.value)}
	}
	return fields, nil
}

// cursorTag returns the high bits of a cursor, whose low maxDepth bits are a position; see
// table.go. The tag is derived from the seed, because positions mean nothing in a hash that has
// been rebuilt with another seed. A cursor is below 2^53 because some clients keep it in a
// floating-point number.
func (r *root) cursorTag() uint64 {
	return binary.BigEndian.Uint64(r.seed[:]) >> (64 - 53 + maxDepth) << maxDepth
}

// Scan returns about count fields and the cursor at which to continue, which is 0 at the end. A
// scan begins with cursor 0, and returns every field that exists throughout. It returns a field
// twice only if the hash changes its format meanwhile. A small hash is returned in one step.
func (h *Hash) Scan(cursor uint64, count int, withValues bool) (fields []Field, next uint64,
	err error) {
	t := h.table
	if t == nil {
		return h.fields, 0, nil
	}

	from := position(cursor % (1 << maxDepth))
	if cursor-uint64(from) != t.cursorTag() { // the cursor is for another seed, so start again
		from = 0
	}

	entries, end, err := t.scan(from, count, withValues)
	if err != nil {
		return nil, 0, err
	}

	if end < 1<<maxDepth {
		next = t.cursorTag() | uint64(end)
	}
	fields, err = t.fieldsOf(entries, withValues)
	return fields, next, err
}

// scan returns about count entries, and a position end that is greater than from. The entries are
// all those with a position in [from, end).
func (t *table) scan(from position, count int, withValues bool) ([]*entry, position, error) {
	// Load, in the order of their positions, the pages that hold count entries on average.
	wanted := min(int64(count)*int64(t.pages)/t.fields+1, maxPeekKeys)
	var numbers []uint32
	for at := from; at < 1<<maxDepth && int64(len(numbers)) < wanted; {
		numbers = append(numbers, t.pageAt(at))
		_, at = t.rangeOf(t.pageAt(at))
	}
	if err := t.load(slices.Clone(numbers)); err != nil {
		return nil, 0, err
	}

	sizeOf := func(e *entry) int64 {
		if withValues {
			return int64(e.name.size) + int64(e.value.size)
		}
		return int64(e.name.size)
	}

	var entries []*entry
	size := int64(0)
	end := from
	for _, number := range numbers {
		found := t.cache[number].appendTo(nil)
		start, pageEnd := t.rangeOf(number)
		if start < from { // after a merge, or after a step that ended within the page
			found = slices.DeleteFunc(found, func(e *entry) bool { return t.positionOf(e) < from })
		}

		pageSize := int64(0)
		for _, e := range found {
			pageSize += sizeOf(e)
		}

		if size+pageSize <= maxScanBytes {
			entries = append(entries, found...)
			size += pageSize
			end = pageEnd
			continue
		}

		// The step ends within this page. A cursor cannot separate entries of equal position, so
		// those are returned together.
		slices.SortFunc(found, func(a, b *entry) int {
			return cmp.Compare(t.positionOf(a), t.positionOf(b))
		})
		for _, e := range found {
			at := t.positionOf(e)
			if size > maxScanBytes && at >= end {
				break
			}
			entries = append(entries, e)
			size += sizeOf(e)
			end = at + 1
		}
		break
	}

	return entries, end, nil
}

// Random returns n random fields. If they must be distinct, it returns at most all fields, and then
// in the order of All.
func (h *Hash) Random(n int64, isDistinct, withValues bool) ([]Field, error) {
	t := h.table
	switch {
	case n == 0 || h.Len() == 0:
		return nil, nil
	case isDistinct && n >= h.Len():
		return h.All(withValues)
	case n > maxAllBytes:
		return nil, ErrTooLarge
	}

	// Reserve the memory of the result: a Field and a pointer to its entry for each pick.
	if err := reserve(h.txn, int(n)*(fieldBytes+8)); err != nil {
		return nil, err
	}
	if t == nil {
		return collection.Pick(h.fields, int(n), isDistinct), nil
	}

	entries, err := t.sample(int(n), isDistinct)
	if err != nil {
		return nil, err
	}
	return t.fieldsOf(entries, withValues)
}

// sample picks each entry from the page at a random position. That slightly favors entries with few
// neighbors, as Redis does. If it would read most pages anyway, it picks from all entries.
func (t *table) sample(n int, isDistinct bool) (picked []*entry, err error) {
	const maxRounds = 32 // a pick fails if its page is empty or its entry has been picked
	isPicked := map[*entry]bool{}
	for round := 0; round < maxRounds && int64(n) < min(t.fields/2, int64(t.pages)); round++ {
		numbers := make([]uint32, n-len(picked))
		for i := range numbers {
			numbers[i] = t.pageAt(rand.N[position](1 << maxDepth))
		}
		if err := t.load(slices.Clone(numbers)); err != nil {
			return nil, err
		}

		for _, number := range numbers {
			if entries := t.cache[number].entries; len(entries) > 0 {
				if e := &entries[rand.IntN(len(entries))]; !isPicked[e] {
					picked = append(picked, e)
					isPicked[e] = isDistinct
				}
			}
		}

		if len(picked) == n {
			return picked, nil
		}
	}

	all, err := t.allEntries()
	if err != nil {
		return nil, err
	}
	return collection.Pick(all, n, isDistinct), nil
}
