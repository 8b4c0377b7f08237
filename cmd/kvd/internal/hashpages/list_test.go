package hashpages

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/localtxn"
	"kvd/replication/wire"
)

func (m *memoryTxn) HasNewFeatures() bool { return !m.isOld }

func (m *memoryTxn) list() *List {
	return must(OpenList(m, testKey, m.Get(testKey).Value, func(int64) error { return nil }))
}

// changeList runs one transaction on the list, whose traffic it counts.
func (m *memoryTxn) changeList(do func(l *List) error) {
	m.read, m.wrote = traffic{}, traffic{}
	l := m.list()
	check(do(l))
	check(l.Save(frontend.Expiry{}))
}

func jobs(from, to, size int) (elements [][]byte) {
	for i := from; i < to; i++ {
		elements = append(elements, fmt.Appendf(nil, "%0*d", size, i))
	}
	return elements
}

func withList(elements [][]byte) *memoryTxn {
	txn := newMemoryTxn()
	txn.changeList(func(l *List) error { return l.Replace(0, 0, elements...) })
	return txn
}

func sameElements(a, b [][]byte) bool { return slices.EqualFunc(a, b, bytes.Equal) }

// listModel applies random commands to a list and to a slice.
type listModel struct {
	*testing.T
	*rand.Rand
	sizes []int
	want  [][]byte
}

func (m *listModel) element() []byte {
	return bytes.Repeat([]byte{byte(m.IntN(12))}, m.sizes[m.IntN(len(m.sizes))])
}

// span returns up to n positions, mostly at an end.
func (m *listModel) span(n int) (from, to int) {
	n = min(n, len(m.want))
	from = [...]int{0, len(m.want) - n, m.IntN(len(m.want) - n + 1)}[m.IntN(3)]
	return from, from + n
}

// positions searches for an element, and compares the result with the model.
func (m *listModel) positions(l *List, count int) (found []int) {
	element, side, limit := m.element(), Side(m.IntN(2) == 0), m.IntN(2*len(m.want)+1)
	check(l.Find(element, side, limit, func(at int) bool {
		found = append(found, at)
		return len(found) < count
	}))

	var want []int
	for i := range min(limit, len(m.want)) {
		if side == Right {
			i = len(m.want) - 1 - i
		}
		if bytes.Equal(m.want[i], element) && len(want) < count {
			want = append(want, i)
		}
	}
	if !slices.Equal(found, want) {
		m.Fatalf("Find returns %v, want %v", found, want)
	}
	return found
}

func (m *listModel) write(l *List, isGrowing bool) {
	n := 1 + m.IntN(1<<m.IntN(12))
	switch choice := m.IntN(40); {
	case choice == 0 && !isGrowing:
		from, to := m.span(m.IntN(len(m.want) + 1))
		check(l.Trim(from, to))
		m.want = m.want[from:to]
	case choice < 6:
		found := slices.Sorted(slices.Values(m.positions(l, n)))
		check(l.RemoveEach(found))
		for _, at := range slices.Backward(found) {
			m.want = slices.Delete(m.want, at, at+1)
		}
	case choice < 10 || (choice < 34 && !isGrowing):
		from, to := m.span(n)
		check(l.Replace(from, to))
		m.want = slices.Delete(m.want, from, to)
	default:
		from, to := m.span(m.IntN(2))
		elements := make([][]byte, n)
		for i := range elements {
			elements[i] = m.element()
		}
		check(l.Replace(from, to, elements...))
		m.want = slices.Replace(m.want, from, to, elements...)
	}

	from, to := m.span(m.IntN(100))
	if l.Len() != len(m.want) || !sameElements(must(l.Range(from, to)), m.want[from:to]) {
		m.Fatalf("%d elements, want %d, or those from %d to %d differ", l.Len(), len(m.want), from, to)
	}
}

// readAll returns the height of the tree.
func (m *listModel) readAll(txn *memoryTxn) int {
	l := txn.list()
	if !sameElements(must(l.Range(0, l.Len())), m.want) || l.bytes() != int64(collection.ElementBytes(m.want)) {
		m.Fatal("the stored list differs from the model")
	}
	if l.tree == nil {
		return 0
	}

	value := txn.data[string(testKey)].Value
	fields, _, err := Read(txn.fetch, testKey)
	if err != nil || !sameElements(ElementsOf(fields), m.want) || must(ListLen(value)) != len(m.want) {
		m.Fatalf("Read or ListLen differs from the model: %v", err)
	}
	check((&Claim{Key: testKey}).Check(txn.fetch, value))

	height := int(l.tree.nodes[topNode].height)
	check(l.tree.removeTree())
	unused := -1 - len(l.tree.blobs)
	for key := range txn.data {
		if bytes.HasPrefix([]byte(key), l.tree.ownerKey) {
			unused++
		}
	}
	if unused != 0 || len(value) > 2*maxEndBytes+200 {
		m.Fatalf("%d unused parts, and a root of %d bytes", unused, len(value))
	}
	return height
}

func TestListMatchesModel(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	var conversions, maxHeight int
	mixed := []int{1, 40, 40, 300, maxInlineBytes, maxInlineBytes + 1, 5000}
	for seed, sizes := range [][]int{{0, 1, 8}, {40}, mixed, {900}} {
		m, txn := listModel{T: t, Rand: rand.New(rand.NewPCG(uint64(seed), 1)), sizes: sizes}, newMemoryTxn()
		for step := range 240 {
			wasPaged := txn.isPaged(testKey)
			txn.changeList(func(l *List) error {
				for range 1 + m.IntN(3) {
					m.write(l, step%60 < 25)
				}
				return nil
			})
			if maxHeight = max(maxHeight, m.readAll(txn)); wasPaged != txn.isPaged(testKey) {
				conversions++
			}
		}
	}
	if conversions < 16 || maxHeight < 2 {
		t.Errorf("only %d conversions, height %d", conversions, maxHeight)
	}
}

// Each command decoded and rewrote the whole list.
func TestCostOfAnElementDoesNotGrowWithTheList(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	element := jobs(0, 1, 36)
	for name, command := range map[string]func(l *List) error{
		"push and trim": func(l *List) error { check(l.Replace(0, 0, element...)); return l.Trim(0, l.Len()-1) },
		"queue":         func(l *List) error { check(l.Replace(l.Len(), l.Len(), element...)); return l.Replace(0, 1) },
		"index":         func(l *List) error { _, err := l.Range(l.Len()/2, l.Len()/2+10); return err },
		"set":           func(l *List) error { return l.Replace(l.Len()/3, l.Len()/3+1, element...) },
	} {
		cost := func(n int) (bytes int) {
			const samples = 200
			txn := withList(jobs(0, n, 36))
			for range samples {
				txn.changeList(command)
				bytes += txn.read.bytes + txn.wrote.bytes
			}
			return bytes / samples
		}
		if small, large := cost(2000), cost(200_000); large > 2*small || large > 32<<10 {
			t.Errorf("%s reads and writes %d bytes at 2,000 elements, and %d at 200,000", name, small, large)
		}
	}
}

// The sweeper is too slow for a queue that is often emptied.
func TestEmptiedQueueLeavesNoParts(t *testing.T) {
	txn := withList(append(jobs(0, 2000, 50), jobs(0, 3, 3000)...))
	for txn.list().Len() > 0 {
		txn.changeList(func(l *List) error { return l.Replace(0, min(7, l.Len())) })
	}
	if len(txn.data) > 0 {
		t.Errorf("%q remain", slices.Collect(maps.Keys(txn.data)))
	}
}

func TestQueueOfLargeJobsLeavesNoParts(t *testing.T) {
	for _, n := range []int{1, 5, 40} {
		txn := withList(jobs(0, n, 100_000))
		for txn.list().Len() > 0 {
			txn.changeList(func(l *List) error { return l.Replace(0, min(8, l.Len())) })
		}
		if len(txn.data) > 0 {
			t.Errorf("%d keys of %d jobs remain", len(txn.data), n)
		}
	}
}

// Each search read all leaves again, and each long element took a request.
func TestLoopReadsAListOnce(t *testing.T) {
	for _, size := range []int{36, 1100} {
		txn := withList(jobs(0, 1_000_000/(size+2), size))
		txn.peeks = 0
		txn.changeList(func(l *List) error {
			for i := range 900 {
				must(l.Range(i, i+1))
				if i%100 == 0 {
					check(l.Find([]byte("absent"), Left, l.Len(), func(int) bool { return true }))
				}
			}
			return nil
		})
		if txn.read.bytes > 1_200_000 || txn.peeks > 20 {
			t.Errorf("elements of %d bytes: %d bytes in %d requests", size, txn.read.bytes, txn.peeks)
		}
	}
}

// The average size of an element made the remaining ones seem small.
func TestTrimDoesNotRewriteLargeElements(t *testing.T) {
	txn := withList(append(jobs(0, 4, 900_000), jobs(0, 10_000, 4)...))
	txn.changeList(func(l *List) error { return l.Trim(0, 100) })
	if txn.wrote.bytes > 100<<10 || txn.list().Len() != 100 {
		t.Errorf("%d elements after writing %d bytes", txn.list().Len(), txn.wrote.bytes)
	}
}

func TestTrimToFewElementsReadsOnlyThose(t *testing.T) {
	all := jobs(0, 100_000, 36)
	txn := withList(all)
	txn.changeList(func(l *List) error { return l.Trim(50_000, 51_000) })
	if txn.read.bytes > 100<<10 || !sameElements(must(txn.list().Range(0, 1000)), all[50_000:51_000]) {
		t.Errorf("the list differs after reading %d bytes", txn.read.bytes)
	}
}

func TestListHasNoPagesForAnOlderVersion(t *testing.T) {
	txn := newMemoryTxn()
	txn.isOld = true
	txn.changeList(func(l *List) error { return l.Replace(0, 0, jobs(0, 1000, 1000)...) })
	if err := txn.list().Replace(0, 0, jobs(0, 100, 1000)...); err != ErrNoListPages || txn.isPaged(testKey) {
		t.Errorf("beyond one value: %v", err)
	}

	txn.isOld = false
	txn.changeList(func(l *List) error { return l.Replace(0, 1) })
	if !txn.isPaged(testKey) || !sameElements(must(txn.list().Range(0, 999)), jobs(1, 1000, 1000)) {
		t.Error("the first write at the new level has not converted the list")
	}
}

// The queue changes its tree before every request of the export.
func TestReadReturnsOneStateOfABusyList(t *testing.T) {
	for _, size := range []int{36, 2000} {
		const length = 5000
		step := 1 + 5000/size
		txn, first := withList(jobs(0, length, size)), 0
		fields, _, err := Read(func(keys [][]byte) ([]localtxn.Held, error) {
			txn.changeList(func(l *List) error {
				check(l.Replace(length, length, jobs(first+length, first+length+step, size)...))
				return l.Replace(0, step)
			})
			first += step
			return txn.fetch(keys)
		}, testKey)
		if err != nil {
			t.Fatalf("elements of %d bytes: %v", size, err)
		}

		var from int
		_, _ = fmt.Sscanf(string(bytes.TrimLeft(fields[0].Name, "0")), "%d", &from)
		if !sameElements(ElementsOf(fields), jobs(from, from+length, size)) {
			t.Errorf("%d elements of %d bytes from %d on are no state of the list", len(fields), size, from)
		}
	}
}

func TestImportedListMustBeComplete(t *testing.T) {
	all := append(jobs(0, 30_000, 36), jobs(0, 2, 3000)...)
	parts := map[string][]byte{}
	var record, rootValue []byte
	check(Pairs(ListKind, testKey, ElementFields(all), func(key, value []byte) error {
		if _, suffix, isPart := ParsePart(key); !isPart {
			rootValue = value
		} else if len(suffix) == 0 {
			record = value
		} else {
			parts[string(suffix)] = value
		}
		return nil
	}))
	if single, ok := Join(testKey, rootValue, parts, 8<<20); !ok || !bytes.Equal(single, collection.EncodeList(all)) {
		t.Error("Join differs from the single value")
	}

	claim, txn := must(NewClaim("", record, time.Now())), newMemoryTxn()
	txn.Put(claim.OwnerKey, claim.Pending, 0)
	for suffix, value := range parts {
		txn.Put(claim.PartKey([]byte(suffix)), value, 0)
	}
	rootValue = must(claim.Root(rootValue))
	check(claim.Check(txn.fetch, rootValue))
	for _, suffix := range []string{"v0", "v1", fmt.Sprint("v", len(parts)-1), fmt.Sprint("v", len(parts)-4)} {
		key := claim.PartKey([]byte(suffix))
		txn.Delete(key)
		if err := claim.Check(txn.fetch, rootValue); err != ErrCorrupt {
			t.Errorf("without %s: %v", suffix, err)
		}
		txn.Put(key, parts[suffix], 0)
	}
}

// No root or node makes a command panic.
func FuzzDecodeList(f *testing.F) {
	built := buildList(testKey, ID{}, ID{}, append(jobs(0, 200, 100), jobs(0, 2, 3000)...))
	f.Add(built.root.encode(), byte(topNode), built.blobs[topNode][checksumBytes:])
	f.Add(built.root.encode(), byte(1), built.blobs[1][checksumBytes:])
	f.Fuzz(func(t *testing.T, rootValue []byte, number byte, node []byte) {
		if !IsRoot(rootValue) || KindOf(rootValue) != ListKind {
			return
		}
		txn := newMemoryTxn()
		txn.Put(testKey, rootValue, 0)
		txn.Put(built.ownerKey, built.ownerRecord(testKey), 0)
		for number, blob := range built.blobs {
			txn.Put(partKey(built.ownerKey, blobLetter, number), blob, 0)
		}
		sum := built.nodeChecksum(int64(number), node)
		txn.Put(partKey(built.ownerKey, blobLetter, int64(number)),
			append(binary.BigEndian.AppendUint64(nil, sum), node...), 0)

		_, _, _ = Read(txn.fetch, testKey)
		l, err := OpenList(txn, testKey, rootValue, func(int64) error { return nil })
		if err != nil {
			return
		}
		_, _ = l.Range(0, min(l.Len(), 1000))
		_ = l.Find([]byte("a"), Right, 1000, func(int) bool { return true })
		_ = l.Replace(l.Len()/2, l.Len()/2+1, []byte("a"))
		_ = l.Replace(0, min(l.Len(), 30))
		_ = l.Save(frontend.Expiry{})
	})
}

// A script that trimmed 20 such lists exceeded the writes of one commit.
func TestTransactionDeletesOnlySomePartsItself(t *testing.T) {
	txn := withList(jobs(0, 900, 1100))
	metered := &frontend.Metered{Txn: txn, Meter: new(memory.Meter)}
	for inline := 0; ; inline++ {
		l := must(OpenList(metered, testKey, txn.Get(testKey).Value, func(int64) error { return nil }))
		check(l.Trim(0, 10))
		if l.removed == nil {
			if inline < 2 {
				t.Errorf("only %d lists are deleted at once", inline)
			}
			break
		}
		if inline*900 > wire.MaxTxnKeys/4 {
			t.Fatalf("%d lists are deleted at once", inline)
		}
	}

	large := withList(jobs(0, 20, 1<<20)).list()
	if check(large.Trim(0, 0)); large.removed != nil {
		t.Error("a command reads 20 MiB in order to delete them")
	}
}
