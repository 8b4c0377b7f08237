package memindex

import "kvd/sstable"

// A node is a memtable entry, stored as consecutive 8-byte words in the arena:
//
//	word 0    from the lowest bit: key length (24 bits), height (8 bits), value length (32 bits)
//	word 1    the trailer of the key: seq<<8 | kind
//	word 2    links to older versions of the same key; see PointIndex
//	then      one Skiplist link per level, level 0 first; the height is 0 outside the list
//	then      key bytes, value bytes, and padding to a whole word
//
// A node is identified by the offset of its first word. No node is at offset 0, so a zero link
// means the end. Nodes are contiguous, in the order of their reservations. Once a node is linked
// into any index, only its links change.
const (
	NodeHeader  = 3 // number of words before the skip list links
	trailerWord = 1
	OlderWord   = 2
)

// maxKind is at least as large as any kind. Versions sort by descending trailer, so a search key
// with this kind precedes every entry with the same user key and sequence number.
const maxKind = 0xff

// WriteNode writes the node at word offset at, except for its links, and returns the offset of the
// next node.
func (a *Arena) WriteNode(at uint32, height int, key sstable.Key, value []byte) uint32 {
	a.Words[at] = uint64(len(key.User)) | uint64(height)<<24 | uint64(len(value))<<32
	a.Words[at+trailerWord] = key.Trailer

	start := (int(at) + NodeHeader + height) * 8
	n := copy(a.Bytes[start:], key.User)
	n += copy(a.Bytes[start+n:], value)
	return uint32((start + n + 7) / 8)
}

// NextNode returns the offset of the node that follows node in the arena.
func (a *Arena) NextNode(node uint32) uint32 {
	header := a.Words[node]
	dataBytes := int(header&0xffffff) + int(header>>32)
	return node + NodeHeader + uint32(header>>24&0xff) + uint32((dataBytes+7)/8)
}

// Key returns the key of a node. The result points into the arena.
func (a *Arena) Key(node uint32) sstable.Key {
	header := a.Words[node]
	start := (int(node) + NodeHeader + int(header>>24&0xff)) * 8
	end := start + int(header&0xffffff)
	return sstable.Key{User: a.Bytes[start:end:end], Trailer: a.Words[node+trailerWord]}
}

// Value returns the value of a node. The result points into the arena.
func (a *Arena) Value(node uint32) []byte {
	header := a.Words[node]
	start := (int(node)+NodeHeader+int(header>>24&0xff))*8 + int(header&0xffffff)
	end := start + int(header>>32)
	return a.Bytes[start:end:end]
}
