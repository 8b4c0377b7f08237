package collection

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/fields"
)

// Member is a member of a sorted set. Its score is never NaN.
type Member struct {
	Score float64
	Name  []byte
}

const scoreBytes = 8

func compare(a, b Member) int {
	if a.Score != b.Score {
		return cmp.Compare(a.Score, b.Score)
	}
	return bytes.Compare(a.Name, b.Name)
}

// Sort puts members in the order of a sorted set.
func Sort(members []Member) { slices.SortFunc(members, compare) }

// DecodeSortedSet decodes what follows the header of a sorted set. The names share the memory of
// content.
func DecodeSortedSet(content []byte) ([]Member, error) {
	n, rest, err := cutCount(content)
	if err != nil {
		return nil, err
	}
	members := make([]Member, n)
	for i := range members {
		m, size := firstMember(rest)
		if size == 0 || math.IsNaN(m.Score) || i > 0 && compare(members[i-1], m) >= 0 {
			return nil, ErrCorrupt
		}
		members[i], rest = m, rest[size:]
	}
	if len(rest) > 0 {
		return nil, ErrCorrupt
	}
	return members, nil
}

// firstMember decodes the member at the start of b. Its size is 0 if it is corrupt. Commands call
// this for every member, which takes several times as long through a fields.Decoder.
func firstMember(b []byte) (m Member, size int) {
	if len(b) <= scoreBytes {
		return Member{}, 0
	}
	length, n := binary.Uvarint(b[scoreBytes:])
	isPadded := n > 1 && b[scoreBytes+n-1] == 0
	if n <= 0 || isPadded || length > uint64(len(b)-scoreBytes-n) {
		return Member{}, 0
	}
	size = scoreBytes + n + int(length)
	score := math.Float64frombits(binary.LittleEndian.Uint64(b))
	return Member{Score: score, Name: b[scoreBytes+n : size : size]}, size
}

// appendMember stores the score -0 as 0, as Redis does in a small sorted set.
func appendMember(b []byte, m Member) []byte {
	if m.Score == 0 {
		m.Score = 0
	}
	b = binary.LittleEndian.AppendUint64(b, math.Float64bits(m.Score))
	return fields.AppendField(b, m.Name)
}

// EncodeSortedSet sorts members, which have distinct names, and returns their stored value. That is
// nil if there are none.
func EncodeSortedSet(members []Member) ([]byte, error) {
	if len(members) == 0 {
		return nil, nil
	}
	size := 0
	for _, m := range members {
		size += scoreBytes + fieldBytes(m.Name)
	}
	b, err := begin(frontend.SortedSetType, len(members), size)
	if err != nil {
		return nil, err
	}
	Sort(members)
	for _, m := range members {
		b = appendMember(b, m)
	}
	return b, nil
}

// SearchedLookups is the number of lookups after which an Index builds a map. Most commands make
// fewer.
const SearchedLookups = 8

// Index finds members by name.
type Index struct {
	Members []Member
	lookups int
	places  map[string]int
}

// Find returns the position of a name in Members, or -1.
func (x *Index) Find(name []byte) int {
	if x.lookups++; x.lookups <= SearchedLookups {
		return slices.IndexFunc(x.Members, func(m Member) bool { return bytes.Equal(m.Name, name) })
	}
	if x.places == nil {
		x.places = make(map[string]int, len(x.Members))
		for i, m := range x.Members {
			x.places[string(m.Name)] = i
		}
	}
	if i, ok := x.places[string(name)]; ok {
		return i
	}
	return -1
}

// Add appends a member with a new name.
func (x *Index) Add(m Member) {
	if x.places != nil {
		x.places[string(m.Name)] = len(x.Members)
	}
	x.Members = append(x.Members, m)
}
