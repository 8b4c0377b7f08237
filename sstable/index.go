package sstable

import (
	"bytes"
	"encoding/binary"
	"math"
	"slices"
	"sync/atomic"

	"kvd/sstable/prefetch"
)

// index maps a user key to a data block. For each block it has a separator, which is a short key
// that marks the end of the block. The keys of block i are at or before separator i, and those of
// block i+1 are after it. The exception is a user key whose versions continue from block i into
// block i+1, in which case the separator is that key.
//
// An index covers a whole table or one page of it; see paged.go. Its methods count blocks from its
// own start. It consists of flat arrays without pointers, which the garbage collector need not
// scan. A search compares the heads of separators (see [Head]), and whole separators only among
// equal heads.
//
// A decoded index is immutable and safe for concurrent use.
type index struct {
	prefix  []byte   // common to all separators
	heads   []uint64 // first eight bytes after the prefix, big-endian, padded with zeros
	ends    []uint32 // end of separator i in keys
	keys    []byte   // separators without the prefix
	offsets []uint64 // start of each block, followed by the end of the last block
	first   int      // the number, in the table, of the first block that x covers

	// Only the index of a Reader has these; see addGroups.
	groups []uint64        // the last head of each group of blocks
	slots  []atomic.Uint32 // Reader.slots, only to prefetch them
}

// groupBlocks is the number of heads in two cache lines.
const groupBlocks = 16

// addGroups lets a search begin in an array that is small enough to stay in the CPU cache. It then
// loads all that a lookup needs of one group at once. A binary search of all heads would instead
// wait for memory several times in a row, and once more for each array that the lookup reads next.
func (x *index) addGroups(slots []atomic.Uint32) {
	x.slots = slots
	x.groups = make([]uint64, len(x.heads)/groupBlocks) // without an incomplete last one
	for i := range x.groups {
		x.groups[i] = x.heads[(i+1)*groupBlocks-1]
	}
}

// findHead returns the first block whose head is at least h, or blocks().
func (x *index) findHead(h uint64) int {
	if len(x.groups) == 0 {
		return lowerBound(x.heads, h)
	}
	from, to := x.prefetchGroup(h)
	prefetch.Slice(x.offsets[from : to+1])
	return from + lowerBound(x.heads[from:to], h)
}

// prefetchGroup returns the blocks among which findHead searches, and starts loading their heads
// and slots. x must have groups.
func (x *index) prefetchGroup(h uint64) (from, to int) {
	from = groupBlocks * lowerBound(x.groups, h)
	to = min(from+groupBlocks, len(x.heads))
	prefetch.Slice(x.heads[from:to])
	prefetch.Slice(x.slots[from:to])
	return from, to
}

const indexHeaderBytes = 8

func (x *index) blocks() int { return len(x.heads) }

// has reports whether x covers the block with the given number in the table.
func (x *index) has(block int) bool { return uint(block-x.first) < uint(len(x.heads)) }

// blockAt returns the block that contains a file offset, or blocks() if that is beyond the end.
func (x *index) blockAt(offset uint64) int {
	next, _ := slices.BinarySearch(x.offsets, offset+1)
	return next - 1
}

// memoryBytes returns the memory used by the index.
func (x *index) memoryBytes() int {
	return len(x.prefix) + len(x.keys) + 8*len(x.heads) + 4*len(x.ends) + 8*len(x.offsets)
}

// suffix returns separator i without the common prefix.
func (x *index) suffix(i int) []byte {
	if i == 0 {
		return x.keys[:x.ends[0]]
	}
	return x.keys[x.ends[i-1]:x.ends[i]]
}

// separator returns a copy of separator i.
func (x *index) separator(i int) []byte { return slices.Concat(x.prefix, x.suffix(i)) }

// isSeparator reports whether user equals separator i, the only key whose versions may continue in
// block i+1.
func (x *index) isSeparator(i int, user []byte) bool {
	s := x.suffix(i)
	return len(user) == len(x.prefix)+len(s) && bytes.HasPrefix(user, x.prefix) &&
		bytes.HasSuffix(user, s)
}

// before reports whether separator i, and therefore every key of block i, is before user.
func (x *index) before(i int, user []byte) bool {
	rest, ok := bytes.CutPrefix(user, x.prefix)
	if !ok {
		return bytes.Compare(x.prefix, user) < 0
	}
	return bytes.Compare(x.suffix(i), rest) < 0
}

// find returns the first block whose separator is at or after user, or blocks() if there is none.
// If the table contains user, its newest version is in that block.
func (x *index) find(user []byte) int {
	rest, ok := bytes.CutPrefix(user, x.prefix)
	if !ok {
		if bytes.Compare(user, x.prefix) < 0 {
			return 0
		}
		return len(x.heads)
	}

	// Find the separators [lo, hi) that have the same head as the key, and then search those.
	h := Head(rest)
	lo := x.findHead(h)
	if lo == len(x.heads) || x.heads[lo] != h {
		return lo
	}
	// A head is the whole of a short key, unless its padding hides a final zero. No separator with
	// that head is then before the key, which saves the cache misses of reading one.
	if n := len(rest); 0 < n && n <= 8 && rest[n-1] != 0 {
		return lo
	}

	hi := lo + 1
	if hi < len(x.heads) && x.heads[hi] == h {
		hi = len(x.heads)
		if h != math.MaxUint64 {
			hi = lo + lowerBound(x.heads[lo:], h+1)
		}
	}

	for lo < hi {
		mid := int(uint(lo+hi) >> 1)
		if bytes.Compare(x.suffix(mid), rest) < 0 {
			lo = mid + 1
		} else {
			hi = mid
		}
	}
	return lo
}

// Head returns the first eight bytes of p, zero-padded, as a big-endian integer: an abbreviated
// key. Head(a) < Head(b) implies a < b. Equal heads do not determine the order.
func Head(p []byte) uint64 {
	if len(p) >= 8 {
		return binary.BigEndian.Uint64(p)
	}
	var h uint64
	for i, c := range p {
		h |= uint64(c) << (56 - 8*i)
	}
	return h
}

// lowerBound returns the first i with heads[i] >= h.
func lowerBound(heads []uint64, h uint64) int {
	lo := 0
	n := len(heads)
	for n > 0 {
		half := n >> 1
		next := lo
		if heads[lo+half] < h {
			next = lo + half + 1
			half = n - half - 1
		}
		lo = next
		n = half
	}
	return lo
}

// appendSeparator appends a short key s with last <= s < next. Equal keys (versions of one key in
// two blocks) give the key itself.
func appendSeparator(p, last, next []byte) []byte {
	c := CommonPrefix(last, next)
	if c == len(last) || c == len(next) { // last is a prefix of next, so nothing shorter exists
		return append(p, last...)
	}

	// The keys first differ at byte c.
	if last[c]+1 < next[c] { // "abc", "axe" gives "ac"
		return append(append(p, last[:c]...), last[c]+1)
	}
	if len(next) > c+1 { // "abc", "ace" gives "ac"
		return append(p, next[:c+1]...)
	}

	// Any key with the first c+1 bytes of last is before next: "abcd", "ac" gives "abd".
	for i := c + 1; i < len(last); i++ {
		if last[i] != 0xff {
			return append(append(p, last[:i]...), last[i]+1)
		}
	}
	return append(p, last...)
}

// CommonPrefix returns the length of the longest common prefix.
func CommonPrefix(a, b []byte) int {
	n := min(len(a), len(b))
	i := 0
	for i+8 <= n && binary.LittleEndian.Uint64(a[i:]) == binary.LittleEndian.Uint64(b[i:]) {
		i += 8
	}
	for i < n && a[i] == b[i] {
		i++
	}
	return i
}

// indexBuilder collects separators and stored lengths of blocks in file order.
type indexBuilder struct {
	keys    []byte // the separators, concatenated
	ends    []int  // end of each separator in keys
	lengths []uint32
}

func (b *indexBuilder) reset() {
	b.keys = b.keys[:0]
	b.ends = b.ends[:0]
	b.lengths = b.lengths[:0]
}

// add records a block of length stored bytes, trailer included, that ends with user key last; next
// is the first key of the block after it, nil for the last block.
func (b *indexBuilder) add(length int, last, next []byte) {
	if next == nil {
		b.keys = append(b.keys, last...)
	} else {
		b.keys = appendSeparator(b.keys, last, next)
	}
	b.ends = append(b.ends, len(b.keys))
	b.lengths = append(b.lengths, uint32(length))
}

// separatorBytes returns the length of the separator that add would record between two keys.
func (b *indexBuilder) separatorBytes(last, next []byte) int {
	n := len(b.keys)
	with := appendSeparator(b.keys, last, next)
	b.keys = with[:n] // keep the capacity
	return len(with) - n
}

// bytes returns an upper bound on the encoded size.
func (b *indexBuilder) bytes() int { return indexHeaderBytes + len(b.keys) + 8*len(b.ends) }

// tooLarge reports whether the separator offsets overflow 32 bits.
func (b *indexBuilder) tooLarge() bool { return uint64(len(b.keys)) > math.MaxUint32 }

// append appends the section: u32 blocks, u32 prefix length, prefix, u32 stored length of each
// block, u32 end of each separator, separators without the prefix.
func (b *indexBuilder) append(p []byte) []byte {
	le := binary.LittleEndian
	n := len(b.ends)

	// The separators are sorted, so the prefix of the first and the last is common to all.
	first, last := b.keys[:b.ends[0]], b.keys[:b.ends[n-1]]
	if n > 1 {
		last = last[b.ends[n-2]:]
	}
	prefix := CommonPrefix(first, last)

	p = le.AppendUint32(p, uint32(n))
	p = le.AppendUint32(p, uint32(prefix))
	p = append(p, first[:prefix]...)
	for _, l := range b.lengths {
		p = le.AppendUint32(p, l)
	}
	for i, e := range b.ends {
		p = le.AppendUint32(p, uint32(e-(i+1)*prefix))
	}

	start := 0
	for _, e := range b.ends {
		p = append(p, b.keys[start+prefix:e]...)
		start = e
	}
	return p
}

// decodeIndex parses a section whose checksum was verified. It copies what it keeps. The reason is
// empty on success.
func decodeIndex(p []byte) (x index, reason string) {
	le := binary.LittleEndian
	if len(p) < indexHeaderBytes {
		return x, "index is shorter than its header"
	}

	n := uint64(le.Uint32(p))
	prefix := uint64(le.Uint32(p[4:]))
	p = p[indexHeaderBytes:]
	if n == 0 || prefix > MaxKeyBytes || prefix+8*n > uint64(len(p)) {
		return x, "index is shorter than its entries"
	}

	x.prefix = bytes.Clone(p[:prefix])
	lengths := p[prefix : prefix+4*n]
	ends := p[prefix+4*n : prefix+8*n]
	x.keys = slices.Clone(p[prefix+8*n:])
	x.heads = make([]uint64, n)
	x.ends = make([]uint32, n)
	x.offsets = make([]uint64, n+1)

	var start uint32
	for i := range x.heads {
		end := le.Uint32(ends[4*i:])
		length := le.Uint32(lengths[4*i:])
		isInKeys := start <= end && uint64(end) <= uint64(len(x.keys))
		if !isInKeys || uint64(end-start)+prefix > MaxKeyBytes {
			return x, "invalid separator in index"
		}
		// The stored length is that after compression, so it may be less than a block header.
		if length <= blockHeaderBytes/2 || length > maxBlockBytes+trailerBytes {
			return x, "invalid block length in index"
		}

		x.ends[i] = end
		x.heads[i] = Head(x.keys[start:end])
		x.offsets[i+1] = x.offsets[i] + uint64(length)
		if i > 0 && bytes.Compare(x.suffix(i-1), x.suffix(i)) > 0 {
			return x, "separators out of order in index"
		}
		start = end
	}

	if int(start) != len(x.keys) {
		return x, "trailing bytes in index"
	}
	return x, ""
}
