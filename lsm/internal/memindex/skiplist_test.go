package memindex

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"kvd/sstable"
)

// TestSkiplistModel holds a skip list against a sorted slice, with and without a prefix, filled by
// one goroutine and by several.
func TestSkiplistModel(t *testing.T) {
	for seed := range uint64(30) {
		r := rand.New(rand.NewPCG(seed, 2))
		prefix := []string{"", "", "pre", "\x00\x00", "\xff\xff\xff", "a long prefix"}[r.IntN(6)]
		users := hardKeys(r, prefix+"p", 150)
		var model []sstable.Key
		for i, user := range users {
			for range 1 + r.IntN(3) {
				seq := sstable.Seq(len(model) + 1)
				model = append(model, sstable.MakeKey(user, seq, sstable.Kind(i%2)))
			}
		}
		arena, err := NewArena(256<<10, 0)
		if err != nil {
			t.Fatal(err)
		}
		for i := range arena.Words {
			arena.Words[i] = r.Uint64() // of its last life
		}
		var l Skiplist
		l.Init(arena, []byte(prefix))
		fillSkiplist(&l, model, seed, 1+int(seed%4))
		slices.SortFunc(model, sstable.Compare)
		compareSkiplist(t, seed, &l, model, users, r)
	}
}

// TestSkiplistContention inserts neighbours from several goroutines: all want the same gap.
func TestSkiplistContention(t *testing.T) {
	const goroutines, each, words = 4, 30_000, NodeHeader + maxHeight + 1
	arena, err := NewArena(8*(FirstOffset+goroutines*each*words), 0)
	if err != nil {
		t.Fatal(err)
	}
	defer arena.Free()
	var l Skiplist
	l.Init(arena, nil)
	var next atomic.Int64
	var wg sync.WaitGroup
	for g := range goroutines {
		wg.Go(func() {
			key := make([]byte, 8)
			for i := range each {
				n := int(next.Add(1))
				if n%2 == 1 {
					n = 4*goroutines*each - n // downward, from the other end
				}
				binary.BigEndian.PutUint64(key, uint64(n))
				at := FirstOffset + uint32(g*each+i)*words
				k := sstable.MakeKey(key, sstable.Seq(n+1), sstable.KindPut)
				height := HeightOf(1, uint32(n))
				l.Arena.WriteNode(at, height, k, nil)
				l.Insert(at, height)
				if i%16 == 0 {
					checkStepsBack(t, &l, at)
				}
			}
		})
	}
	wg.Wait()
	for level := range maxHeight {
		count, last := 0, sstable.Key{}
		for at := uint32(l.link(headNode, level)); at != 0; at = uint32(l.link(at, level)) {
			if k := l.Arena.Key(at); count > 0 && sstable.Compare(last, k) >= 0 {
				t.Fatalf("level %d: %v before %v", level, last, k)
			} else {
				last = k
			}
			count++
		}
		if level == 0 && count != goroutines*each {
			t.Fatalf("%d entries of %d", count, goroutines*each)
		}
	}
}

func TestBackwardStepsDoNotWalkOverLaterInserts(t *testing.T) {
	const nodes, words = 1000, NodeHeader + maxHeight + 1
	arena, err := NewArena(8*(FirstOffset+nodes*words), 0)
	if err != nil {
		t.Fatal(err)
	}
	var l Skiplist
	l.Init(arena, nil)
	insert := func(i uint32, height int) {
		key := sstable.MakeKey(binary.BigEndian.AppendUint32(nil, i), 1, sstable.KindPut)
		arena.WriteNode(FirstOffset+i*words, height, key, nil)
		l.Insert(FirstOffset+i*words, height)
	}
	insert(nodes-1, 1)
	it := ListIter{List: &l}
	it.Last()
	for i := range uint32(nodes - 1) {
		insert(i, HeightOf(1, i))
	}
	if !it.Prev() || it.node != FirstOffset+(nodes-2)*words {
		t.Fatalf("the iterator is at node %d", it.node)
	}
	if n := (it.node - it.path[1]) / words; n > maxPathSteps {
		t.Errorf("the next step would walk over %d nodes", n)
	}
}

// checkStepsBack expects that backward steps skip no node, whatever is inserted meanwhile.
func checkStepsBack(t *testing.T, l *Skiplist, node uint32) {
	it := ListIter{List: l, node: node}
	for i := 0; i < 8 && l.Next(it.node) != 0; i++ {
		it.Next()
	}
	for it.node != node {
		if before := it.Key(); !it.Prev() || sstable.Compare(it.Key(), before) >= 0 {
			t.Errorf("backward steps have missed %v", l.Arena.Key(node))
			return
		}
	}
}

// fillSkiplist inserts keys from several goroutines; the value of a key is its printed form.
func fillSkiplist(l *Skiplist, keys []sstable.Key, seed uint64, goroutines int) {
	var wg sync.WaitGroup
	at := uint32(FirstOffset)
	for g := range goroutines {
		var mine []sstable.Key
		var offsets []uint32
		for i, k := range keys {
			if i%goroutines == g {
				mine, offsets = append(mine, k), append(offsets, at)
				height := HeightOf(seed, uint32(k.Seq()))
				at += uint32(nodeBytes(len(k.User), len(k.String()), height) / 8)
			}
		}
		wg.Go(func() {
			for i, k := range mine {
				height := HeightOf(seed, uint32(k.Seq()))
				end := l.Arena.WriteNode(offsets[i], height, k, []byte(k.String()))
				l.Insert(offsets[i], height)
				if i+1 < len(mine) && end != offsets[i+1] {
					panic("an entry takes other space than was said")
				}
				if node := l.seekGE(k); node == 0 || sstable.Compare(l.Arena.Key(node), k) != 0 {
					panic("an inserted key is not found")
				}
			}
		})
	}
	wg.Wait()
}

func compareSkiplist(
	t *testing.T, seed uint64, l *Skiplist, model []sstable.Key, users [][]byte, r *rand.Rand,
) {
	t.Helper()
	fail := func(what string, node uint32, i int) {
		t.Helper()
		if i < 0 || i >= len(model) {
			if node != 0 {
				t.Fatalf("seed %d: %s is %v, want none", seed, what, l.Arena.Key(node))
			}
		} else if node == 0 || sstable.Compare(l.Arena.Key(node), model[i]) != 0 ||
			string(l.Arena.Value(node)) != model[i].String() {
			t.Fatalf("seed %d: %s is node %d, want %v", seed, what, node, model[i])
		}
	}
	node := l.First()
	for i := 0; i <= len(model); i++ {
		fail("next", node, i)
		if node != 0 {
			node = l.Next(node)
		}
	}
	fail("last", l.last(new(path)), len(model)-1)
	it := ListIter{List: l, Seq: sstable.SeqMax}
	it.Last()
	for i := len(model) - 1; i >= -1; i-- {
		fail("prev", it.node, i)
		it.Prev()
	}
	for _, user := range append(users, hardKeys(r, string(l.prefix)+"q", 50)...) {
		k := sstable.MakeKey(user, sstable.Seq(r.IntN(len(model)+2)), 0xff)
		i, _ := slices.BinarySearchFunc(model, k, sstable.Compare)
		fail("seekGE "+k.String(), l.seekGE(k), i)
		fail("seekLT "+k.String(), l.seekLT(new(path), k), i-1)
		for _, other := range users {
			code := cmp.Compare(l.abbreviate(user), l.abbreviate(other))
			if order := bytes.Compare(user, other); code != 0 && code != order {
				t.Fatalf("seed %d: prefix %q: the codes of %q and %q order them wrongly",
					seed, l.prefix, user, other)
			}
		}
	}
}

// TestPointIndexSharesOneSlot gives every key the same hash and has several goroutines insert
// versions of a few keys: probing goes past other keys, and versions end up newest first whatever
// order they came in.
func TestPointIndexSharesOneSlot(t *testing.T) {
	const keys, versions, goroutines, words = 5, 400, 4, NodeHeader + 1
	a, err := NewArena(8*(FirstOffset+keys*versions*words), 0)
	if err != nil {
		t.Fatal(err)
	}
	for _, same := range []bool{true, false} {
		clear(a.Slots)
		var x PointIndex
		x.Init(a, keys*versions)
		hash := func(key int) uint64 {
			if same {
				return 1 << 40
			}
			return uint64(key) << 32
		}
		var wg sync.WaitGroup
		for g := range goroutines {
			wg.Go(func() {
				for i := g; i < keys*versions; i += goroutines {
					at, key := uint32(FirstOffset+i*words), i%keys
					k := sstable.MakeKey(fmt.Appendf(nil, "%d", key), sstable.Seq(i+1), sstable.KindPut)
					a.WriteNode(at, 0, k, nil)
					x.insert(at, hash(key))
				}
			})
		}
		wg.Wait()
		for key := range keys {
			user := fmt.Appendf(nil, "%d", key)
			for seq := uint64(0); seq <= keys*versions; seq++ {
				want := uint64(0) // the last i+1 <= seq with i%keys == key
				if seq > uint64(key) {
					want = seq - (seq-1-uint64(key))%keys
				}
				node := x.Find(user, hash(key), seq<<8|0xff)
				if got := uint64(0); node != 0 {
					got = a.Words[node+1] >> 8
					if got != want {
						t.Fatalf("key %d at %d: version %d, want %d", key, seq, got, want)
					}
				} else if want != 0 {
					t.Fatalf("key %d at %d: nothing, want %d", key, seq, want)
				}
			}
		}
		if x.Find([]byte("absent"), hash(0), ^uint64(0)) != 0 {
			t.Error("found what is not there")
		}
	}
}

// A get in a snapshot stepped over every later version of its key.
func TestOldVersionOfAHotKeyIsFoundInFewSteps(t *testing.T) {
	const versions, searches = 200_000, 1000
	for _, valueBytes := range []int{0, 8, 104} { // ranks follow from the offsets of the nodes
		a, err := NewArena(8*FirstOffset+versions*nodeBytes(4, valueBytes, 0), 0)
		if err != nil {
			t.Fatal(err)
		}
		var x PointIndex
		x.Init(a, versions)
		user, value := []byte("head"), make([]byte, valueBytes)
		var newest uint32
		for seq, at := sstable.Seq(1), uint32(FirstOffset); seq <= versions; seq++ {
			newest = at
			at = a.WriteNode(at, 0, sstable.MakeKey(user, seq, sstable.KindPut), value)
			x.insert(newest, Hash(user))
		}

		maxSteps := 0
		for seq := uint64(1); seq <= versions; seq += versions / searches {
			node, steps := x.walk(newest, seq<<8|0xff)
			if node == 0 || a.Words[node+1]>>8 != seq {
				t.Fatalf("version %d is not found", seq)
			}
			maxSteps = max(maxSteps, steps)
		}
		if maxSteps > 300 {
			t.Errorf("values of %d bytes: up to %d steps", valueBytes, maxSteps)
		}
		a.Free()
	}
}

// hardKeys are keys whose abbreviations collide or lie at the ends: runs of 0x00 and 0xff, shared
// prefixes, keys shorter than the prefix, keys that are prefixes of others.
func hardKeys(r *rand.Rand, prefix string, n int) [][]byte {
	parts := []string{"\x00", "\x00\x00\x00\x00", "\xff", "\xff\xff\xff\xff", "a", "ab", "abcd",
		"abcde", "\x7f", "\x80", prefix, prefix[:len(prefix)/2], "z"}
	seen := map[string]bool{}
	for len(seen) < n {
		var b strings.Builder
		if r.IntN(3) > 0 {
			b.WriteString(prefix)
		}
		for range r.IntN(5) {
			b.WriteString(parts[r.IntN(len(parts))])
		}
		if key := b.String(); key != "" {
			seen[key] = true
		}
	}
	var keys [][]byte
	for key := range seen {
		keys = append(keys, []byte(key))
	}
	slices.SortFunc(keys, bytes.Compare)
	r.Shuffle(n, func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	return keys
}

// nodeBytes is the arena space of an entry.
func nodeBytes(keyBytes, valueBytes, height int) int64 {
	return (int64(NodeHeader+height)*8 + int64(keyBytes) + int64(valueBytes) + 7) &^ 7
}
