package hashpages

import (
	"cmp"
	"math"
	"math/rand/v2"
	"slices"
	"sort"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
)

// A sorted set is stored either as a single value, or in pages with a B+ tree (tree.go) under a
// root; see the package comment. After a change, Save chooses the format by the size that the
// sorted set would have as a single value:
//
//   - Above collection.MaxBytes (1 MiB), it must have pages.
//   - Up to minPagedSortedBytes, it is a single value.
//   - In between, pages are only an optimization, and require frontend.PrefersPages. A sorted
//     set that has pages keeps them, and a single value is converted above maxSingleSortedBytes.
//
// An optional conversion must not make a command exceed the limits of memory or of a transaction.
// It is therefore omitted if there are more than maxConvertedMembers, or if the transaction has
// already used maxConvertingTxnBytes.
const (
	maxSingleSortedBytes  = 64 << 10
	minPagedSortedBytes   = 16 << 10
	maxConvertedMembers   = 32 << 10
	maxConvertingTxnBytes = 8 << 20
)

// Estimates of the memory of a member, besides its name. They are reserved from the memory budget
// of the command before an allocation; see reserve in hash.go. builtMemberBytes applies while pages
// are created, when a member is also a field, an entry of a page and a part of the tree.
const (
	memberBytes      = 64 // in a slice with room to grow, or in a map
	builtMemberBytes = fieldBytes + entryBytes + 2*linkBytes
)

// SortedSet is a sorted set of either format. It buffers the changes of any number of commands
// until Save.
type SortedSet struct {
	txn         frontend.Txn
	key         []byte
	storedBytes int                // of the value at key, as it was read
	single      collection.Ranking // the members, if there is no tree
	lookups     int                // of names in single, which gets an index after several
	tree        *tree              // nil for a single value
	isChanged   bool
	failure     error // of a change that may be incomplete
}

// SortedLen returns the number of members of a stored sorted set, without decoding them.
func SortedLen(value []byte) (int, error) {
	if !IsRoot(value) {
		return collection.Len(value[headerBytes:])
	}
	r, err := decodeRoot(value)
	return int(r.fields), err
}

// OpenSorted decodes a sorted set that t has read from key. value is nil if the key does not exist.
func OpenSorted(t frontend.Txn, key, value []byte) (*SortedSet, error) {
	z := &SortedSet{txn: t, key: key, storedBytes: len(value)}
	switch {
	case value == nil:
		return z, nil
	case IsRoot(value):
		r, err := decodeRoot(value)
		z.tree = openTree(openTable(t, key, r))
		return z, err
	}
	n, err := SortedLen(value)
	if err = cmp.Or(err, reserve(t, n*memberBytes)); err == nil {
		z.single.Members, err = collection.DecodeSortedSet(value[headerBytes:])
	}
	return z, err
}

// Len returns the number of members.
func (z *SortedSet) Len() int {
	if z.tree != nil {
		return int(z.tree.fields)
	}
	return len(z.single.Members)
}

// Err returns the error of a change that has failed. After that, z must not be used.
func (z *SortedSet) Err() error { return z.failure }

// Scores returns the scores of members, with NaN for those that do not exist.
func (z *SortedSet) Scores(names [][]byte) ([]float64, error) {
	scores := slices.Repeat([]float64{math.NaN()}, len(names))
	if z.tree != nil {
		values, err := (&Hash{table: z.tree.table}).Values(names)
		for i, value := range values {
			if value != nil {
				scores[i] = scoreOf(value)
			}
		}
		return scores, err
	}

	for i, name := range names {
		z.lookups++
		if z.lookups == collection.SearchedLookups+1 {
			if err := reserve(z.txn, z.Len()*memberBytes+z.storedBytes); err != nil {
				return nil, err
			}
			z.single.IndexNames()
		}
		scores[i] = z.single.Score(name)
	}
	return scores, nil
}

// Rank returns the number of members that precede an existing member.
func (z *SortedSet) Rank(m collection.Member) (int, error) {
	if z.tree == nil {
		return z.single.Rank(m), nil
	}
	// countThrough returns one count for each of its arguments, and that includes m itself.
	counts, err := z.tree.countThrough(m)
	if err != nil {
		return 0, err
	}
	return counts[0] - 1, nil
}

// Search finds n boundaries in the order of the members, such as the two ends of a range of scores.
// The boundaries are numbered from 0. The function precedes reports whether a member lies before
// the boundary with the number limit, and the result has the count of such members for each
// boundary. Unless withNames is set, that function may get only the score of a member.
func (z *SortedSet) Search(n int, withNames bool,
	precedes func(m collection.Member, limit int) bool) ([]int, error) {
	if z.tree != nil {
		return z.tree.search(n, func(l *link, limit int) (_ bool, err error) {
			m := collection.Member{Score: l.score}
			if withNames {
				m.Name, err = z.tree.readName(l)
			}
			return precedes(m, limit), err
		})
	}

	counts := make([]int, n)
	for limit := range counts {
		counts[limit] = sort.Search(z.Len(),
			func(i int) bool { return !precedes(z.single.Members[i], limit) })
	}
	return counts, nil
}

// estimateBytes returns the size of n average members of a large sorted set.
func (z *SortedSet) estimateBytes(n int) int64 {
	return z.tree.totalBytes / z.tree.fields * int64(n)
}

// Range returns the members with the ranks [from, to), in a new slice.
func (z *SortedSet) Range(from, to int) ([]collection.Member, error) {
	if z.tree != nil && z.estimateBytes(to-from) > maxAllBytes {
		return nil, ErrRangeTooLarge
	}
	if err := reserve(z.txn, (to-from)*memberBytes/2); err != nil || from == to {
		return nil, err
	}
	if z.tree == nil {
		return slices.Clone(z.single.Members[from:to]), nil
	}
	return z.tree.selectMembers(between(from, to))
}

// Scan is like Hash.Scan.
func (z *SortedSet) Scan(cursor uint64, count int) ([]collection.Member, uint64, error) {
	if z.tree == nil {
		members, err := z.Range(0, z.Len())
		return members, 0, err
	}
	fields, next, err := (&Hash{table: z.tree.table}).Scan(cursor, count, true)
	return membersOf(fields), next, err
}

// Random returns n random members. If they must be distinct, n must not exceed Len.
func (z *SortedSet) Random(n int, isDistinct bool) ([]collection.Member, error) {
	if z.tree == nil || n > z.Len()/2 {
		all, err := z.Range(0, z.Len())
		if err != nil {
			return nil, err
		}
		return collection.Pick(all, n, isDistinct), nil
	}

	var ranks []int
	for isTaken := map[int]bool{}; len(ranks) < n; {
		if rank := rand.IntN(z.Len()); !isTaken[rank] {
			ranks = append(ranks, rank)
			isTaken[rank] = isDistinct // if repeats are allowed, the rank can be drawn again
		}
	}

	// Read each rank once. selectMembers asks, for a range of ranks, whether any of them is wanted.
	sorted := slices.Compact(slices.Sorted(slices.Values(ranks)))
	found, err := z.tree.selectMembers(func(from, to int) bool {
		return sort.SearchInts(sorted, from) < sort.SearchInts(sorted, to)
	})
	if err != nil {
		return nil, err
	}

	picked := make([]collection.Member, n)
	for i, rank := range ranks {
		picked[i] = found[sort.SearchInts(sorted, rank)]
	}
	return picked, nil
}

// Apply makes changes, which have distinct names and the old scores that Scores has returned. An
// old score of NaN means that the member is new, and a new score of NaN removes it.
func (z *SortedSet) Apply(changes []collection.Change) error {
	var removed, added []collection.Member
	var gone [][]byte
	size := 0
	for _, c := range changes {
		if !math.IsNaN(c.Old) {
			removed = append(removed, collection.Member{Score: c.Old, Name: c.Name})
		}
		if math.IsNaN(c.New) {
			gone = append(gone, c.Name)
			continue
		}
		added = append(added, collection.Member{Score: collection.StoredScore(c.New), Name: c.Name})
		size += 2*memberBytes + len(c.Name)
	}

	if err := reserve(z.txn, size); err != nil || len(changes) == 0 {
		return err
	}

	collection.Sort(removed)
	collection.Sort(added)
	z.isChanged = true
	switch {
	case z.tree == nil:
		z.single.Replace(removed, added)
	case len(gone) == z.Len(): // no old member remains, so the sweeper deletes the parts
		z.tree = nil
		z.single.Members = added
	default:
		z.failure = z.tree.replaceMembers(removed, added, gone)
	}
	return z.failure
}

// Remove removes the members with the ranks [from, to).
func (z *SortedSet) Remove(from, to int) error {
	if from == to {
		return nil
	}
	z.isChanged = true
	switch kept := z.Len() - (to - from); {
	case z.tree == nil:
		z.single.Remove(from, to)
	case z.estimateBytes(kept) <= minPagedSortedBytes:
		z.failure = z.convertToSingle(func(first, end int) bool { return first < from || end > to })
	default:
		z.failure = z.tree.removeRange(from, to)
	}
	return z.failure
}

// convertToSingle keeps only the selected members, and holds them in memory as those of a single
// value. isKept reports whether a range of ranks contains a member to keep. The pages and the tree,
// called the parts, are then unused, and the sweeper deletes them in the background.
func (z *SortedSet) convertToSingle(isKept selection) (err error) {
	z.single.Members, err = z.tree.selectMembers(isKept)
	z.tree = nil
	return err
}

// Save writes the changes, in the format that suits the size. Without members it deletes the key.
// It must be the last call on z.
func (z *SortedSet) Save(expiry frontend.Expiry) error {
	if !z.isChanged || z.failure != nil {
		return z.failure
	}

	if t := z.tree; t != nil {
		size := sortedBytes(t.fields, t.totalBytes)
		if size > collection.MaxBytes ||
			(size > minPagedSortedBytes && frontend.PrefersPages(z.txn)) {
			return z.savePages(expiry)
		}
		if err := z.convertToSingle(between(0, z.Len())); err != nil {
			return err
		}
	}

	size := collection.SortedSetBytes(z.single.Members)
	isConvertible := size > maxSingleSortedBytes && z.Len() <= maxConvertedMembers
	prefersPages := isConvertible && z.txn.Bytes() < maxConvertingTxnBytes &&
		frontend.PrefersPages(z.txn)
	return z.saveWhole(expiry, size, prefersPages)
}

func (z *SortedSet) savePages(expiry frontend.Expiry) error {
	if !frontend.IsAtomic(z.txn) {
		return ErrNoPages
	}
	// The removal of a range of scores leaves its members in the pages. Each write clears a few
	// pages of such members; see tombstones.go.
	if err := z.tree.purge(); err != nil {
		return err
	}
	z.tree.writeNodes()
	expiry.Put(z.txn, z.key, z.tree.root.encode())
	z.tree.flushTo(z.txn)
	return nil
}

// saveWhole writes the members in memory, which have the given size as a single value.
func (z *SortedSet) saveWhole(expiry frontend.Expiry, size int, prefersPages bool) error {
	hasPages := prefersPages || size > collection.MaxBytes
	if hasPages {
		size *= 2 // the pages and the tree
	}

	t, isMetered := z.txn.(*frontend.Metered)
	switch {
	case z.Len() == 0:
		z.txn.Delete(z.key)
	case isMetered && !t.Reserve(memory.WriteCopies*max(size-z.storedBytes, 0)):
		return memory.ErrShort
	case !hasPages:
		expiry.Put(z.txn, z.key, collection.EncodeInOrder(z.single.Members))
	case !frontend.IsAtomic(z.txn):
		return ErrNoPages
	default:
		if err := reserve(z.txn, z.Len()*builtMemberBytes); err != nil {
			return err
		}
		createPages(z.txn, SortedKind, z.key, ScoreFields(z.single.Members), expiry)
	}

	return nil
}

// CreateSorted replaces the value of a key with members, which have distinct names. It uses pages
// only if it must, because many such results are read once and then deleted.
func CreateSorted(t frontend.Txn, key []byte, members []collection.Member,
	expiry frontend.Expiry) error {
	collection.Sort(members)
	z := SortedSet{txn: t, key: key, single: collection.Ranking{Members: members}}
	return z.saveWhole(expiry, collection.SortedSetBytes(members), false)
}
