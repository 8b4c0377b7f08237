package collection

import (
	"bytes"
	"cmp"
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
	d := fields.Decoder{Rest: content}
	n := count(&d)
	members := make([]Member, n)
	for i := range members {
		members[i] = readMember(&d)
		if math.IsNaN(members[i].Score) || i > 0 && compare(members[i-1], members[i]) >= 0 {
			return nil, ErrCorrupt
		}
	}
	return members, finish(&d)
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
