package memindex

import "kvd/sstable"

// A node is a memtable entry, stored as consecutive 8-byte words in the arena:
//
//	keyLen 24 bits, height 8 bits, valueLen 32 bits
//	trailer: seq<<8|kind
//	links to older versions of the same key; see PointIndex
//	height skip list links, level 0 first; none if the entry is not in the list
//	key bytes, value bytes, padding to a word
//
// A node is identified by the offset of its first word. Word 0 is never a node, so a zero link
// means the end. Nodes are contiguous, in the order of their reservations. Once a node is linked
// into any index, only its links change.
const (
	NodeHeader = 3
	OlderWord  = 2
)

// nodeBytes is the arena space of an entry.
func nodeBytes(keyBytes, valueBytes, height int) int64 {
	return (int64(NodeHeader+height)*8 + int64(keyBytes) + int64(valueBytes) + 7) &^ 7
}

// WriteNode writes the node at word offset at, except for its links, and returns the offset of the
// next node.
func (a *Arena) WriteNode(at uint32, height int, key sstable.Key, value []byte) uint32 {
	a.Words[at] = uint64(len(key.User)) | uint64(height)<<24 | uint64(len(value))<<32
	a.Words[at+1] = key.Trailer
	start := (int(at) + NodeHeader + height) * 8
	n := copy(a.Bytes[start:], key.User)
	n += copy(a.Bytes[start+n:], value)
	return uint32((start + n + 7) / 8)
}

// NextNode returns the offset of the node that follows node in the arena.
func (a *Arena) NextNode(node uint32) uint32 {
	head := a.Words[node]
	bytes := int(head&0xffffff) + int(head>>32)
	return node + NodeHeader + uint32(head>>24&0xff) + uint32((bytes+7)/8)
}

// Key returns the key of a node. The result points into the arena.
func (a *Arena) Key(node uint32) sstable.Key {
	head := a.Words[node]
	start := (int(node) + NodeHeader + int(head>>24&0xff)) * 8
	end := start + int(head&0xffffff)
	return sstable.Key{User: a.Bytes[start:end:end], Trailer: a.Words[node+1]}
}

// Value returns the value of a node. The result points into the arena.
func (a *Arena) Value(node uint32) []byte {
	head := a.Words[node]
	start := (int(node)+NodeHeader+int(head>>24&0xff))*8 + int(head&0xffffff)
	end := start + int(head>>32)
	return a.Bytes[start:end:end]
}
