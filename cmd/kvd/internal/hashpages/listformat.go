package hashpages

import (
	"encoding/binary"
	"math"

	"kvd/replication/fields"
)

// This file has the stored formats of a large list. It has no pages, but only a tree (tree.go)
// whose links have no scores. The elements at both of its ends are in the root, so that most pushes
// and pops access only that key.

// listEnds is what the root of a list has beyond that of a hash:
//
//	checksum of the top node u64 big-endian | elements in the head uvarint |
//	elements in the tail uvarint | ( length uvarint | element )*
//
// The fields and totalBytes of that root count only the elements in the tree.
type listEnds struct {
	topChecksum uint64
	head, tail  [][]byte
}

func (e *listEnds) appendTo(b []byte) []byte {
	b = binary.BigEndian.AppendUint64(b, e.topChecksum)
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(len(e.head))), uint64(len(e.tail)))
	for _, end := range [...][][]byte{e.head, e.tail} {
		for _, element := range end {
			b = fields.AppendField(b, element)
		}
	}
	return b
}

// cutEndCounts returns the numbers of elements in encoded listEnds, and what follows them.
func cutEndCounts(b []byte) (head, tail int, elements []byte, err error) {
	if len(b) < checksumBytes {
		return 0, 0, nil, ErrCorrupt
	}
	d := fields.Decoder{Rest: b[checksumBytes:]}
	h, t := d.Uvarint(), d.Uvarint()
	if d.Reason != "" || max(h, t) > maxEndBytes/endElementBytes {
		return 0, 0, nil, ErrCorrupt
	}
	return int(h), int(t), d.Rest, nil
}

func decodeEnds(b []byte) (listEnds, error) {
	head, tail, elements, err := cutEndCounts(b)
	if err != nil {
		return listEnds{}, err
	}

	d := fields.Decoder{Rest: elements}
	all := make([][]byte, head+tail)
	for i := range all {
		all[i] = d.Field()
	}
	if d.Reason != "" || len(d.Rest) > 0 {
		return listEnds{}, ErrCorrupt
	}
	return listEnds{binary.BigEndian.Uint64(b), all[:head:head], all[head:]}, nil
}

// appendListLink appends a link of a node with the given height; see encodeNode. A child is named
// with its checksum, so that a reader outside a transaction can tell whether all nodes that it has
// read belong to one state of the list.
//
//	link in a leaf:         element item
//	link in an inner node:  checksum u64 big-endian | child uvarint | elements uvarint
func appendListLink(b []byte, l *link, height byte) []byte {
	if height == 0 {
		return l.name.appendTo(b)
	}
	return binary.BigEndian.AppendUint64(b, l.checksum)
}

// cutListLink decodes what appendListLink has appended.
func cutListLink(b []byte, height byte) (l link, rest []byte, ok bool) {
	switch {
	case height == 0:
		l.name, rest, ok = cutItem(b)
		return l, rest, ok
	case len(b) < checksumBytes:
		return link{}, nil, false
	}
	return link{checksum: checksumIn(b)}, b[checksumBytes:], true
}

// checksumIn returns the checksum with which an encoded page or node begins.
func checksumIn(part []byte) uint64 { return binary.BigEndian.Uint64(part) }

// maxListLen keeps the counts of a tree within what its links can store.
const maxListLen = math.MaxInt32
