package sstable

import (
	"bytes"
	"encoding/binary"
)

// A paged Reader reads its index in pages; see paged.go. For each of a range of data blocks, a page
// has the length of the block and its separator, the key that bounds it (see the type index). The
// Cache holds an index page in a compact form, which has about half the stored size:
//
//	page   = string: common prefix of the separators, after that of the whole index | entries
//	entry  = uvarint stored length of the block | string: rest of its separator
//	string = uvarint length | bytes
//
// This form exists only in memory, and is built from bytes that decodeIndex has validated.

// appendIndexPage appends the compact form of an index page with the given number of blocks. The
// argument stored is the page as it is read from the file: the block lengths, the end offsets of
// the separators, and the separators. Those offsets count from the first separator of the whole
// index, and keysStart is the offset of the first one of this page.
func appendIndexPage(p, stored []byte, blocks int, keysStart uint32) []byte {
	le := binary.LittleEndian
	ends := stored[4*blocks:]
	keys := stored[8*blocks:]
	separator := func(i int) []byte {
		start := keysStart
		if i > 0 {
			start = le.Uint32(ends[4*(i-1):])
		}
		return keys[start-keysStart : le.Uint32(ends[4*i:])-keysStart]
	}

	common := CommonPrefix(separator(0), separator(blocks-1))
	p = appendString(p, keys[:common])
	for i := range blocks {
		p = binary.AppendUvarint(p, uint64(le.Uint32(stored[4*i:])))
		p = appendString(p, separator(i)[common:])
	}
	return p
}

func appendString(p, s []byte) []byte {
	return append(binary.AppendUvarint(p, uint64(len(s))), s...)
}

func cutString(p []byte) (s, rest []byte) {
	length, n := binary.Uvarint(p)
	return p[n:][:length], p[n:][length:]
}

// decodePage decodes p, the compact form of an index page, into x, whose memory it reuses. If user
// is not empty, x covers only the blocks that may contain that key, which must not be after the
// last separator of the page.
func (d *directory) decodePage(x *index, page int, p, user []byte) {
	common, p := cutString(p)
	*x = index{first: int(d.indexPages[page].firstBlock),
		prefix: append(append(x.prefix[:0], d.top.prefix...), common...),
		heads:  x.heads[:0], ends: x.ends[:0], keys: x.keys[:0],
		offsets: append(x.offsets[:0], d.top.offsets[page])}

	rest, hasPrefix := bytes.CutPrefix(user, x.prefix)
	for len(p) > 0 {
		length, n := binary.Uvarint(p)
		var separator []byte
		separator, p = cutString(p[n:])

		// Leave out a block that ends before the key.
		if hasPrefix && bytes.Compare(separator, rest) < 0 {
			x.first++
			x.offsets[0] += length
			continue
		}

		x.offsets = append(x.offsets, x.offsets[x.blocks()]+length)
		x.keys = append(x.keys, separator...)
		x.ends = append(x.ends, uint32(len(x.keys)))
		x.heads = append(x.heads, Head(separator))

		// The versions of the key continue in the next block only if the key is the separator.
		if len(user) > 0 && !x.isSeparator(x.blocks()-1, user) {
			return
		}
	}
}
