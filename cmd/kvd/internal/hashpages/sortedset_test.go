package hashpages

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/wire"
)

func (m *memoryTxn) Bytes() int { return 0 }

func (m *memoryTxn) sorted() *SortedSet { return must(OpenSorted(m, testKey, m.Get(testKey).Value)) }

func check(err error) { must(0, err) }

// change runs one transaction on the sorted set, whose traffic it counts.
func (m *memoryTxn) change(do func(z *SortedSet) error) {
	m.read, m.wrote = traffic{}, traffic{}
	z := m.sorted()
	check(do(z))
	check(z.Save(frontend.Expiry{}))
}

// putting returns a change that sets scores, and removes the members whose score is NaN.
func putting(members ...collection.Member) func(z *SortedSet) error {
	return func(z *SortedSet) error {
		var changes []collection.Change
		for i, old := range must(z.Scores(collection.NamesOf(members))) {
			if m := members[i]; !math.IsNaN(old) || !math.IsNaN(m.Score) {
				changes = append(changes, collection.Change{Name: m.Name, Old: old, New: m.Score})
			}
		}
		return z.Apply(changes)
	}
}

func ranked(n, nameBytes int) (members []collection.Member) {
	for i := range n {
		members = append(members, collection.Member{Score: float64(i), Name: fmt.Appendf(nil, "%0*d", nameBytes, i)})
	}
	return members
}

func withSortedSet(n, nameBytes int) *memoryTxn {
	txn := newMemoryTxn()
	txn.change(putting(ranked(n, nameBytes)...))
	return txn
}

// sortedModel applies random commands to a sorted set and to a slice.
type sortedModel struct {
	*testing.T
	*rand.Rand
	names  [][]byte
	scores int // the number of distinct ones
	want   []collection.Member
}

func (m *sortedModel) write(z *SortedSet, isGrowing bool) {
	n := 1 + m.IntN(1<<m.IntN(11))
	if m.IntN(5) == 0 || !isGrowing && m.IntN(2) == 0 {
		from := m.IntN(len(m.want)+1) * m.IntN(2)
		to := min(from+n, len(m.want))
		check(z.Remove(from, to))
		m.want = slices.Delete(m.want, from, to)
		return
	}
	var members []collection.Member
	isNamed := map[string]bool{}
	for _, i := range m.Perm(len(m.names))[:n] {
		score := float64(m.IntN(m.scores))
		if !isGrowing || m.IntN(8) == 0 {
			score = math.NaN()
		}
		members = append(members, collection.Member{Score: score, Name: m.names[i]})
		isNamed[string(m.names[i])] = true
	}
	check(putting(members...)(z))
	m.want = append(slices.DeleteFunc(m.want, func(x collection.Member) bool { return isNamed[string(x.Name)] }),
		slices.DeleteFunc(members, func(x collection.Member) bool { return math.IsNaN(x.Score) })...)
	collection.Sort(m.want)
}

func (m *sortedModel) expect(what string, got, want []collection.Member) {
	if slices.CompareFunc(got, want, collection.Compare) != 0 {
		m.Fatalf("%s returns %d members, which differ from the %d of the model", what, len(got), len(want))
	}
}

func (m *sortedModel) readSome(z *SortedSet) {
	if z.Len() != len(m.want) {
		m.Fatalf("%d members, want %d", z.Len(), len(m.want))
	}
	for _, x := range must(z.Random(min(2, z.Len()), true)) {
		rank := must(z.Rank(x))
		end := min(rank+30, z.Len())
		m.expect("Random or Rank", []collection.Member{x}, m.want[rank:rank+1])
		m.expect("Range", must(z.Range(rank, end)), m.want[rank:end])
		got := must(z.Search(1, true, func(y collection.Member, _ int) bool { return collection.Compare(y, x) < 0 }))
		if got[0] != rank {
			m.Fatalf("Search returns %d, want %d", got, rank)
		}
	}
}

// readAll compares both the tree and the pages, and checks that no other part is stored.
func (m *sortedModel) readAll(txn *memoryTxn) {
	z := txn.sorted()
	if m.expect("Range", must(z.Range(0, z.Len())), m.want); z.tree == nil {
		return
	}
	fields, _, err := Read(txn.fetch, testKey)
	check(err)
	m.expect("Read", slices.SortedFunc(slices.Values(membersOf(fields)), collection.Compare), m.want)
	unused := -1 - int(z.tree.pages) - len(z.tree.nodes) - len(z.tree.blobs)
	for key := range txn.data {
		if bytes.HasPrefix([]byte(key), z.tree.ownerKey) {
			unused++
		}
	}
	if unused != 0 || z.tree.totalBytes != singleBytes(fields) {
		m.Fatalf("%d unused parts and %d bytes, want 0 and %d", unused, z.tree.totalBytes, singleBytes(fields))
	}
}

func TestSortedSetMatchesModel(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	var conversions, withTombstones, maxHeight int
	for seed, scores := range []int{1, 30, 1e6} {
		m, txn := sortedModel{T: t, Rand: rand.New(rand.NewPCG(uint64(seed), 1)), scores: scores}, newMemoryTxn()
		for i := range 2500 {
			size := [...]int{1, 10, 10, 40, 40, 200, 200, maxInlineBytes + m.IntN(2)}[m.IntN(8)]
			m.names = append(m.names, fmt.Appendf(nil, "%-*d", size, i))
		}
		for step := range 240 {
			wasPaged := txn.isPaged(testKey)
			txn.change(func(z *SortedSet) error {
				for range 1 + m.IntN(3) {
					m.write(z, step%60 < 35)
					m.readSome(z)
				}
				if z.tree != nil {
					withTombstones += min(len(z.tree.removed.ranges), 1)
					maxHeight = max(maxHeight, int(z.tree.nodes[topNode].height))
				}
				return nil
			})
			if m.readAll(txn); wasPaged != txn.isPaged(testKey) {
				conversions++
			}
		}
	}
	if conversions < 12 || withTombstones == 0 || maxHeight < 2 {
		t.Errorf("only %d conversions, %d steps with tombstones, height %d", conversions, withTombstones, maxHeight)
	}
}

func TestCostOfAMemberDoesNotGrowWithTheSortedSet(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	cost := func(n int) (bytes int) {
		const samples = 20
		txn := withSortedSet(n, 36)
		for i := range samples {
			txn.change(putting(collection.Member{Score: float64(n / samples * i), Name: fmt.Appendf(nil, "%36d", i)}))
			bytes += txn.read.bytes + txn.wrote.bytes
		}
		return bytes / samples
	}
	small := cost(200)
	for _, n := range []int{20_000, 200_000} {
		large := cost(n)
		if t.Logf("%d bytes at 200 members, %d at %d", small, large, n); large > 3*small {
			t.Error("a new member reads and writes more than three times as much")
		}
	}
}

func (m *memoryTxn) checkFits(t *testing.T, what string) {
	t.Helper()
	if t.Logf("%s: %+v", what, m.wrote); m.wrote.bytes > wire.MaxTxnBytes || m.wrote.keys > wire.MaxTxnKeys {
		t.Errorf("%s exceeds the transaction of a cluster", what)
	}
}

// The Redis front end names these batches in the error of a transaction that is too large.
func TestAdvisedBatchesFitInATransaction(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	for _, size := range []int{16 << 10 / 100, 256 << 10 / 500, maxInlineBytes} {
		n := 12 << 20 / size
		txn, members := withSortedSet(n, size), ranked(n, size)
		var moved []collection.Member
		for _, i := range rand.Perm(n)[:min(100, 16<<10/size)] {
			moved = append(moved, collection.Member{Score: float64(rand.IntN(n)), Name: members[i].Name})
		}
		txn.change(putting(moved...))
		txn.checkFits(t, "new scores")

		txn = newMemoryTxn()
		must(txn.open(testKey).Set(numbered(0, n, size)...))
		txn.wrote = traffic{}
		must(txn.open(testKey).Set(numbered(n, n+min(500, 256<<10/size), size)...))
		txn.checkFits(t, "new fields")
		txn.wrote = traffic{}
		must(txn.open(testKey).Delete(namesOf(numbered(0, 500, 0))))
		txn.checkFits(t, "deleted fields")
	}
}

func TestRemovedRangeFitsInATransactionAndIsPurged(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	txn := withSortedSet(40_000, 200)
	txn.change(func(z *SortedSet) error { return z.Remove(100, 39_000) })
	txn.checkFits(t, "the removal")
	for i := range 150 {
		txn.change(putting(collection.Member{Score: float64(500 + i), Name: []byte("in the range")}))
	}
	z := txn.sorted()
	if len(z.tree.removed.ranges) > 0 || len(txn.data) > 500 || len(must(z.tree.all(true))) != 1101 {
		t.Errorf("%d keys remain, with the root %+v", len(txn.data), z.tree.root)
	}
}

func TestLargestSingleSortedSetConvertsInOneTransaction(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	for _, size := range []int{5, 36, maxInlineBytes, maxInlineBytes + 1} {
		txn := withSortedSet((collection.MaxBytes+16<<10)/(size+9), size)
		txn.checkFits(t, "the conversion")
		// This is how versions without pages begin every command on a sorted set.
		if _, err := collection.Len(txn.Get(testKey).Value[headerBytes:]); err == nil {
			t.Error("the root is also a valid single value")
		}
	}
}

func TestEveryMissingPartOfASortedSetIsDetected(t *testing.T) {
	txn := withSortedSet(200, 400)
	root := txn.Get(testKey).Value
	claim := must(NewClaim("", owner{key: testKey, kind: SortedKind}.encode(), time.Now()))
	check(claim.Check(txn.fetch, root))
	for key, held := range maps.Clone(txn.data) {
		delete(txn.data, key)
		if err := claim.Check(txn.fetch, root); IsPart([]byte(key)) && err != ErrCorrupt {
			t.Errorf("without %q: %v", key, err)
		}
		txn.data[key] = held
	}
}

// FuzzDecodeSorted covers the nodes, the pages and the range tombstones of a sorted set.
func FuzzDecodeSorted(f *testing.F) {
	built := buildTable(SortedKind, testKey, ID{}, ID{}, ScoreFields(ranked(100, 40)))
	f.Add(built.blobs[topNode][checksumBytes:])
	f.Add(built.blobs[1][checksumBytes:])
	f.Add(built.encodePage(0, built.cache[0].entries)[checksumBytes:])
	removed := tombstones{ranges: []scoreRange{{1, 50}}, sequence: 1}
	f.Add(removed.appendTo(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		_, _ = removed.decodeLive(nil, b)
		if s, err := decodeTombstones(b); err == nil && !bytes.Equal(s.appendTo(nil), b) {
			t.Errorf("%x becomes %x", b, s.appendTo(nil))
		}
		n, err := built.decodeNode(1, append(binary.BigEndian.AppendUint64(nil, built.nodeChecksum(1, b)), b...))
		if err != nil {
			return
		}
		if again, err := built.decodeNode(1, built.encodeNode(1, n)); err != nil || !reflect.DeepEqual(again, n) {
			t.Errorf("%v becomes %v, %v", n, again, err)
		}
	})
}
