package sstable

import "bytes"

// This file relates the keys of a table to its file offsets. The results only guide compaction and
// the moves of tables to an object store. If a page of the index (see paged.go) cannot be read, the
// functions therefore return a coarser result rather than an error. A lookup that needs the same
// page reports the error.

// Between estimates the bytes that the table holds for keys in [lower, upper). The estimate may be
// off by one block at each end. A nil upper is unbounded.
func (r *Reader) Between(lower, upper []byte) uint64 { return r.between(lower, upper, readWait) }

// TryBetween is like Between, but never reads the file. For a paged table, it may be much coarser.
func (r *Reader) TryBetween(lower, upper []byte) uint64 {
	return r.between(lower, upper, readNever)
}

func (r *Reader) between(lower, upper []byte, mode readMode) uint64 {
	to := r.props.DataBytes
	if upper != nil {
		to = r.offsetOf(upper, mode)
	}
	return to - min(r.offsetOf(lower, mode), to)
}

// offsetOf returns the offset of the first block that may have a key at or after user.
func (r *Reader) offsetOf(user []byte, mode readMode) uint64 {
	first, last := r.props.Smallest.User, r.props.Largest.User
	switch {
	case r.paged == nil:
		return r.index.offsets[r.index.find(user)]
	case bytes.Compare(user, first) <= 0:
		return 0
	case bytes.Compare(user, last) > 0:
		return r.props.DataBytes
	}

	// The table is paged. Use the most precise part of the index that is available, and interpolate
	// within it.
	d, err := r.directory(mode)
	if err != nil {
		return uint64(interpolate(user, first, last) * float64(r.props.DataBytes))
	}

	page := min(d.top.find(user), d.top.blocks()-1)
	var x index
	if r.loadIndexPage(d, page, nil, mode, &x) == nil {
		return x.offsets[x.find(user)]
	}

	if page > 0 {
		first = d.top.separator(page - 1)
	}
	start, end := d.top.offsets[page], d.top.offsets[page+1]
	return start + uint64(interpolate(user, first, d.top.separator(page))*float64(end-start))
}

// interpolate returns the position of user in [first, last], from 0 to 1, if keys are spread
// evenly.
func interpolate(user, first, last []byte) float64 {
	n := min(CommonPrefix(first, last), len(user))
	start := Head(first[n:])
	return min(float64(Head(user[n:])-start)/max(float64(Head(last[n:])-start), 1), 1)
}

// KeyAt returns a user key that splits the table at offset. It is after all keys of the blocks that
// start before offset, and at or before all other user keys. It returns nil if the index page
// cannot be read.
func (r *Reader) KeyAt(offset uint64) []byte {
	var it TableIter
	it.Init(r, IterOptions{})
	last := min(offset, r.props.DataBytes) - 1
	if offset == 0 {
		return bytes.Clone(r.props.Smallest.User)
	}
	if !it.locateOffset(last) {
		return nil
	}
	return append(it.x.separator(it.x.blockAt(last)), 0) // the first key after the separator
}

// Used calls fn with the offset of each cached block whose reference bit (see [Cache]) is set, and
// clears the bit. Each such block has had a cache hit since the previous call.
func (r *Reader) Used(fn func(offset uint64)) {
	var it TableIter
	it.Init(r, IterOptions{})
	for _, i := range r.takeReferenced() {
		if it.locate(i) && it.err == nil {
			fn(it.offsetOf(i))
		}
	}
}

// takeReferenced returns the cached blocks whose reference bit is set, and clears the bits.
func (r *Reader) takeReferenced() (blocks []int) {
	cell := r.cache.readers.Enter()
	defer cell.Exit()
	for i := range r.blocks {
		if b := r.cached(i); b != nil && b.referenced.Load() != 0 {
			b.referenced.Store(0)
			blocks = append(blocks, i)
		}
	}
	return blocks
}
