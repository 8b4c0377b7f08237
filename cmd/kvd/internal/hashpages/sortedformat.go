package hashpages

import (
	"encoding/binary"
	"math"

	"github.com/cespare/xxhash/v2"

	"kvd/cmd/kvd/internal/collection"
	"kvd/replication/fields"
)

// This file has the stored formats that a large sorted set adds to those of format.go: scores, the
// nodes of its tree (tree.go), and its range tombstones (tombstones.go). A sorted set is a hash
// from member names to scores, with a tree that orders the members by score. Each node of the tree
// is identified by its blob number, and consists of links: members in a leaf, and children in an
// inner node. A name is stored as an item, which format.go defines.

// A score is stored as a float64 in little-endian order. It is the value of a member's field.
const scoreBytes = 8

func scoreOf(b []byte) float64 { return math.Float64frombits(binary.LittleEndian.Uint64(b)) }

// ScoreFields returns members as the fields of a hash of SortedKind.
func ScoreFields(members []collection.Member) []Field {
	all := make([]Field, len(members))
	scores := make([]byte, 0, scoreBytes*len(members))
	for i, m := range members {
		scores = collection.AppendScore(scores, m.Score)
		all[i] = Field{m.Name, scores[i*scoreBytes:]}
	}
	return all
}

// membersOf is the inverse of ScoreFields.
func membersOf(all []Field) []collection.Member {
	members := make([]collection.Member, len(all))
	for i, f := range all {
		members[i] = collection.Member{Score: scoreOf(f.Value), Name: f.Name}
	}
	return members
}

// storedBytes returns the approximate size of an encoded node.
func (n *treeNode) storedBytes() (size int64) {
	const childBytes = 6 // of a typical number and count
	for i := range n.links {
		size += scoreBytes + n.links[i].name.storedBytes()
	}
	if n.height > 0 {
		size += childBytes * int64(len(n.links))
	}
	return size
}

// nodeChecksum covers the content, the seed in the root of the sorted set, and the number of the
// node, so that a node of another sorted set, or from another place in the tree, is not accepted.
func (r *root) nodeChecksum(number int64, content []byte) uint64 {
	return xxhash.Sum64(content) ^ xxhash.Sum64(r.seed[:]) ^ uint64(number)
}

// encodeNode encodes a node of the tree:
//
//	checksum u64 big-endian | height u8 | number of links uvarint | link*
//	link in a leaf:         score | name item
//	link in an inner node:  score | name item | child uvarint | members uvarint
//
// For the links of a list, see appendListLink.
func (r *root) encodeNode(number int64, n *treeNode) []byte {
	b := make([]byte, checksumBytes, 2*checksumBytes+n.storedBytes())
	b = binary.AppendUvarint(append(b, n.height), uint64(len(n.links)))
	for i := range n.links {
		l := &n.links[i]
		if r.kind == ListKind {
			b = appendListLink(b, l, n.height)
		} else {
			b = l.name.appendTo(collection.AppendScore(b, l.score))
		}
		if n.height > 0 {
			b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(l.child)), uint64(l.count))
		}
	}
	binary.BigEndian.PutUint64(b, r.nodeChecksum(number, b[checksumBytes:]))
	return b
}

// isNode reports whether the blob with a number has the checksum of a node.
func (r *root) isNode(number int64, b []byte) bool {
	return len(b) >= checksumBytes && checksumIn(b) == r.nodeChecksum(number, b[checksumBytes:])
}

// cutLink decodes a link up to its child.
func (r *root) cutLink(b []byte, height byte) (l link, rest []byte, ok bool) {
	if r.kind == ListKind {
		return cutListLink(b, height)
	}
	name, rest, ok := cutItem(b[min(scoreBytes, len(b)):])
	if !ok || math.IsNaN(scoreOf(b)) {
		return link{}, nil, false
	}
	return link{score: scoreOf(b), name: name}, rest, true
}

// decodeNode is the inverse of encodeNode. It returns ErrCorrupt for any invalid encoding.
func (r *root) decodeNode(number int64, b []byte) (*treeNode, error) {
	if !r.isNode(number, b) {
		return nil, ErrCorrupt
	}

	d := fields.Decoder{Rest: b[checksumBytes:]}
	height := d.Byte()
	links := d.Uvarint()
	if links == 0 || links > uint64(len(d.Rest)) {
		return nil, ErrCorrupt
	}

	n := &treeNode{height: height, links: make([]link, links, links+1)}
	for i := range n.links {
		var ok bool
		if n.links[i], d.Rest, ok = r.cutLink(d.Rest, height); !ok {
			return nil, ErrCorrupt
		}

		n.links[i].count = 1
		if height == 0 {
			continue
		}

		child := d.Uvarint()
		count := d.Uvarint()
		// The top node is the child of no node, and no number above lastBlob has been assigned.
		if child == topNode || child > uint64(r.lastBlob) || count == 0 || count > math.MaxInt32 {
			return nil, ErrCorrupt
		}
		n.links[i].child = int64(child)
		n.links[i].count = int(count)
	}

	if len(d.Rest) > 0 {
		return nil, ErrCorrupt
	}
	return n, nil
}

// appendTo appends what the root of a sorted set has beyond that of a hash:
//
//	sequence uvarint | purging uvarint | pagesLeft uvarint | ( low score | high score )*
func (s *tombstones) appendTo(b []byte) []byte {
	for _, n := range [...]uint64{s.sequence, s.purging, s.pagesLeft} {
		b = binary.AppendUvarint(b, n)
	}
	for _, r := range s.ranges {
		b = binary.LittleEndian.AppendUint64(b, math.Float64bits(r.low))
		b = binary.LittleEndian.AppendUint64(b, math.Float64bits(r.high))
	}
	return b
}

func decodeTombstones(b []byte) (tombstones, error) {
	d := fields.Decoder{Rest: b}
	s := tombstones{sequence: d.Uvarint(), purging: d.Uvarint(), pagesLeft: d.Uvarint()}
	for b = d.Rest; len(b) >= 2*scoreBytes && len(s.ranges) < maxTombstones; b = b[2*scoreBytes:] {
		s.ranges = append(s.ranges, scoreRange{scoreOf(b), scoreOf(b[scoreBytes:])})
	}
	if d.Reason != "" || len(b) > 0 || s.purging > uint64(len(s.ranges)) {
		return tombstones{}, ErrCorrupt
	}
	return s, nil
}
