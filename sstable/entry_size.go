package sstable

import "io"

// StoredBytes estimates the disk space of the newest version of user. If the value is stored in a
// value file, separated is its length. StoredBytes is meant for statistics: it does not cache the
// block, does not count as a lookup, and returns 0 both for a missing key and after an error.
//
// A block of more than largeBytes is assumed to hold only that entry, and is not read. A smaller
// block is read from data, which has the contents of the table. If data is nil, it counts as 0.
func (r *Reader) StoredBytes(user []byte, largeBytes int, data io.ReaderAt) (
	stored, separated int,
) {
	hash := Hash(user)
	if !r.MayContain(hash) {
		return 0, 0
	}

	// In a paged table, an iterator loads the page of the index that covers the key; see paged.go.
	x := &r.index
	if r.paged != nil {
		var it TableIter
		it.Init(r, IterOptions{NoFill: true})
		if matches, _ := r.filterMatches(hash, readNoFill); !matches || it.findBlock(user) < 0 {
			return 0, 0
		}
		x = it.x
	}

	i := x.find(user)
	if i == x.blocks() {
		return 0, 0
	}

	start := x.offsets[i]
	length := int(x.offsets[i+1] - x.offsets[i])
	if len(user) > longPrefixBytes { // long separators enlarge blocks; see longPrefixBytes
		largeBytes += blockPerSeparator * len(user)
	}

	// A large block need not hold a single entry if the table was written with a larger block size.
	// Its blocks then have several entries on average, and none is much larger than the others. The
	// block therefore counts as one entry only if the table averages fewer than two entries per
	// block, or if the block is more than twice as large as a small one.
	if length > largeBytes && (r.props.Entries < 2*r.props.Blocks || length > 2*x.smallBlock()) {
		return length, 0
	}
	if data == nil {
		return 0, 0
	}

	s := r.cache.scratch.Get().(*scratch)
	defer r.release(s)

	s.stored = resize(s.stored, length)
	if readFull(data, s.stored, r.id.Num, int64(start)) != nil ||
		unpackedBytes(s.stored) > largeBytes+blockSlackBytes ||
		r.decode(start, s.stored, s) != nil {
		return 0, 0
	}

	j, found := s.block.find(user, ^uint64(0))
	if !found {
		return 0, 0
	}

	suffix, trailer, value := s.block.entry(j)
	if Kind(trailer) == KindReference {
		separated = ReferencedBytes(value)
	}
	// The entry's share of the stored block is assumed to equal its share of the payload.
	stored = int(int64(len(suffix)+len(value)) * int64(length) / int64(len(s.block.data)))
	return max(stored, 1), separated // an entry may have neither a suffix nor a value
}

// smallBlock returns the smallest stored size in a sample of the blocks.
func (x *index) smallBlock() int {
	const samples = 16
	smallest := x.offsets[1] - x.offsets[0]
	for i := 1; i < x.blocks()-1; i += x.blocks()/samples | 1 { // the last block is never full
		smallest = min(smallest, x.offsets[i+1]-x.offsets[i])
	}
	return int(smallest)
}
