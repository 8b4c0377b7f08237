// Package collection encodes Redis lists and sorted sets as single values, which every write
// replaces. That suits the short collections of locks and rate limiters. Package hashpages stores
// large ones.
//
// The formats are:
//
//	header of frontend.ListType      | count uvarint | ( length uvarint | element )*
//	header of frontend.SortedSetType | count uvarint | ( score | length uvarint | name )*
//
// A score is a float64 in little-endian order. Members are sorted by score, and then by name. An
// empty collection is never stored.
package collection

import (
	"encoding/binary"
	"errors"
	"math/bits"
	"math/rand/v2"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/fields"
)

// MaxBytes is the size above which a collection needs pages. Two such values fit into one
// transaction of a cluster.
const MaxBytes = 1 << 20

// ErrCorrupt is the error of decoding.
var ErrCorrupt = errors.New("the list or sorted set stored at this key cannot be decoded: " +
	"restore the key from a backup, or delete it")

// Len returns the number of elements in content, which is what follows the header of a value. The
// number never exceeds the length of content.
func Len(content []byte) (int, error) {
	n, _, err := cutCount(content)
	return n, err
}

// cutCount returns the number of elements in content, and their encoding.
func cutCount(content []byte) (n int, elements []byte, err error) {
	d := fields.Decoder{Rest: content}
	count := d.Uvarint() // 0 if it is invalid
	if count == 0 || count > uint64(len(d.Rest)) {
		return 0, nil, ErrCorrupt
	}
	return int(count), d.Rest, nil
}

// ValueBytes returns the size of a stored value with n elements that take size bytes.
func ValueBytes(n, size int) int {
	const headerBytes = 6
	return headerBytes + uvarintBytes(n) + size
}

// begin returns the start of a value with n elements, in a slice with the capacity valueBytes.
func begin(kind byte, n, valueBytes int) []byte {
	b := append(make([]byte, 0, valueBytes), frontend.HeadOf(kind)...)
	return binary.AppendUvarint(b, uint64(n))
}

func uvarintBytes(n int) int { return (bits.Len(uint(n)|1) + 6) / 7 }

// ElementBytes returns the encoded size of the given list elements.
func ElementBytes(elements [][]byte) (size int) {
	for _, element := range elements {
		size += fieldBytes(element)
	}
	return size
}

// fieldBytes returns the size of b together with its length.
func fieldBytes(b []byte) int { return uvarintBytes(len(b)) + len(b) }

// DecodeList decodes what follows the header of a list. The elements share the memory of content.
func DecodeList(content []byte) ([][]byte, error) {
	n, elements, err := cutCount(content)
	if err != nil {
		return nil, err
	}
	d := fields.Decoder{Rest: elements}
	list := make([][]byte, n)
	for i := range list {
		list[i] = d.Field()
	}
	if d.Reason != "" || len(d.Rest) > 0 {
		return nil, ErrCorrupt
	}
	return list, nil
}

// ListBytes returns the size of the stored value of a list.
func ListBytes(list [][]byte) int { return ValueBytes(len(list), ElementBytes(list)) }

// EncodeList returns the stored value of a list, or nil if it is empty.
func EncodeList(list [][]byte) []byte {
	if len(list) == 0 {
		return nil
	}
	b := begin(frontend.ListType, len(list), ListBytes(list))
	for _, element := range list {
		b = fields.AppendField(b, element)
	}
	return b
}

// Pick returns n random elements. If they must be distinct, n must not exceed len(from).
func Pick[T any](from []T, n int, isDistinct bool) []T {
	picked := make([]T, n)
	if isDistinct {
		for i, at := range rand.Perm(len(from))[:n] {
			picked[i] = from[at]
		}
		return picked
	}
	for i := range picked {
		picked[i] = from[rand.IntN(len(from))]
	}
	return picked
}
