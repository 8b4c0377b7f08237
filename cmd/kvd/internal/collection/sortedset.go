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

// Compare orders members by score, and then by name.
func Compare(a, b Member) int {
	if a.Score != b.Score {
		return cmp.Compare(a.Score, b.Score)
	}
	return bytes.Compare(a.Name, b.Name)
}

// Sort puts members in the order of a sorted set.
func Sort(members []Member) { slices.SortFunc(members, Compare) }

// NamesOf returns the names of members.
func NamesOf(members []Member) [][]byte {
	names := make([][]byte, len(members))
	for i, m := range members {
		names[i] = m.Name
	}
	return names
}

// DecodeSortedSet decodes what follows the header of a sorted set: the number of members, and then
// the members in order. Each is a little-endian float64 score, a uvarint length and the name. The
// names share the memory of content.
func DecodeSortedSet(content []byte) ([]Member, error) {
	n, rest, err := cutCount(content)
	if err != nil {
		return nil, err
	}

	members := make([]Member, n, n+1) // most writes add one member
	for i := range members {
		m, size := firstMember(rest)
		// The comparison of the scores saves a call for nearly all members.
		isInOrder := i == 0 || members[i-1].Score < m.Score || Compare(members[i-1], m) < 0
		if size == 0 || math.IsNaN(m.Score) || !isInOrder {
			return nil, ErrCorrupt
		}
		members[i] = m
		rest = rest[size:]
	}

	if len(rest) > 0 {
		return nil, ErrCorrupt
	}
	return members, nil
}

// firstMember decodes the member at the start of b, and returns size 0 if that is corrupt. Commands
// call it for every member, so it avoids fields.Decoder, which takes several times as long.
func firstMember(b []byte) (m Member, size int) {
	if len(b) <= scoreBytes {
		return Member{}, 0
	}
	length, n := binary.Uvarint(b[scoreBytes:])
	isPadded := n > 1 && b[scoreBytes+n-1] == 0 // the length is not in its shortest encoding
	if n <= 0 || isPadded || length > uint64(len(b)-scoreBytes-n) {
		return Member{}, 0
	}
	size = scoreBytes + n + int(length)
	score := math.Float64frombits(binary.LittleEndian.Uint64(b))
	return Member{Score: score, Name: b[scoreBytes+n : size : size]}, size
}

// StoredScore turns the score -0 into 0, as Redis does in a small sorted set.
func StoredScore(score float64) float64 {
	if score == 0 {
		return 0
	}
	return score
}

// AppendScore appends the stored form of a score.
func AppendScore(b []byte, score float64) []byte {
	return binary.LittleEndian.AppendUint64(b, math.Float64bits(StoredScore(score)))
}

// SortedSetBytes returns the size of the stored value of members.
func SortedSetBytes(members []Member) int {
	size := 0
	for i := range members {
		size += scoreBytes + fieldBytes(members[i].Name)
	}
	return ValueBytes(len(members), size)
}

// EncodeSortedSet sorts members, which have distinct names, and returns their stored value. That is
// nil if there are none.
func EncodeSortedSet(members []Member) []byte {
	if len(members) == 0 {
		return nil
	}
	Sort(members)
	return EncodeInOrder(members)
}

// EncodeInOrder returns the stored value of members that are sorted, whatever its size.
func EncodeInOrder(members []Member) []byte {
	b := begin(frontend.SortedSetType, len(members), SortedSetBytes(members))
	for _, m := range members {
		b = fields.AppendField(AppendScore(b, m.Score), m.Name)
	}
	return b
}

// SearchedLookups is the number of lookups after which an Index builds a map. Most commands make
// fewer.
const SearchedLookups = 8

// Index finds members by name. Its first SearchedLookups lookups are linear searches.
type Index struct {
	Members   []Member
	lookups   int
	positions map[string]int // positions in Members, by name
}

// Find returns the position of a name in Members, or -1.
func (x *Index) Find(name []byte) int {
	x.lookups++
	if x.lookups <= SearchedLookups {
		return slices.IndexFunc(x.Members, func(m Member) bool { return bytes.Equal(m.Name, name) })
	}
	if x.positions == nil {
		x.positions = make(map[string]int, len(x.Members))
		for i, m := range x.Members {
			x.positions[string(m.Name)] = i
		}
	}
	if i, ok := x.positions[string(name)]; ok {
		return i
	}
	return -1
}

// Add appends a member with a new name.
func (x *Index) Add(m Member) {
	if x.positions != nil {
		x.positions[string(m.Name)] = len(x.Members)
	}
	x.Members = append(x.Members, m)
}
