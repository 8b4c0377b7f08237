package sstable

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"
)

// runEntries returns sorted entries that are mostly puts of distinct keys. The lengths of prefixes,
// suffixes and sequence codes fall on both sides of the limits of decodeRun.
func runEntries(r *rand.Rand) []entry {
	prefix := bytes.Repeat([]byte{'p'}, []int{0, 3, leadBytes - 1, leadBytes, leadBytes + 1, 200}[r.IntN(6)])
	padding, seqBits := []int{0, 0, 130}[r.IntN(3)], []int{3, 10, 24, 27, 50}[r.IntN(5)]
	var es []entry
	for range 400 {
		key := append(randomKey(r, prefix), make([]byte, r.IntN(padding+1))...)
		for more := true; more; more = r.IntN(15) == 0 {
			kind, value := KindPut, make([]byte, r.IntN(2)*r.IntN(30))
			for i := range value {
				value[i] = byte(r.UintN(256))
			}
			if r.IntN(15) == 0 {
				kind, value = KindDelete, nil
			}
			es = append(es, entry{MakeKey(key, Seq(1000+r.Uint64N(1<<seqBits)), kind), value})
		}
	}
	slices.SortFunc(es, func(a, b entry) int { return Compare(a.key, b.key) })
	return slices.CompactFunc(es, func(a, b entry) bool { return Compare(a.key, b.key) == 0 })
}

// mergeOfStretches distributes all over several SSTables in stretches of random length.
func mergeOfStretches(t *testing.T, r *rand.Rand, all []entry, bounds IterOptions) *Merge {
	parts, into := make([][]entry, 1+r.IntN(6)), 0
	for _, e := range all {
		if r.IntN(12) == 0 {
			into = r.IntN(len(parts))
		}
		parts[into] = append(parts[into], e)
	}
	var inputs []MergeInput
	for _, es := range parts {
		if len(es) > 0 {
			table := build(t, WriterOptions{BlockBytes: 256 << r.IntN(5)}, es)
			it := open(t, table, nil).NewIter(bounds)
			inputs = append(inputs, MergeInput{Iterator: it, Table: it})
		}
	}
	m := new(Merge)
	m.Init(inputs)
	return m
}

func TestPeekAgainstModel(t *testing.T) {
	peeked, total := 0, 0
	for seed := range uint64(150) {
		r := seeded(t, seed)
		all := runEntries(r)
		upper, seq := []byte(nil), SeqMax
		if r.IntN(2) == 0 {
			upper = all[r.IntN(len(all))].key.User
		}
		if r.IntN(3) == 0 {
			seq = all[r.IntN(len(all))].key.Seq()
		}
		beyond := func(i int) bool {
			return i == len(all) || len(upper) > 0 && bytes.Compare(all[i].key.User, upper) >= 0
		}
		m := mergeOfStretches(t, r, all, IterOptions{Upper: upper})
		for i, ok := 0, m.First(); !beyond(i); {
			if !ok || Compare(m.Key(), all[i].key) != 0 || !bytes.Equal(m.Value(), all[i].value) {
				t.Fatalf("seed %d: not at entry %d, %v", seed, i, all[i].key)
			}
			run := make([]Entry, r.IntN(20))
			run = run[:m.Peek(run, make([]byte, r.IntN(1000)), seq)]
			for j, got := range run {
				if beyond(i + 1 + j) {
					t.Fatalf("seed %d: %v is beyond the end", seed, got.Key)
				}
				want := all[i+1+j]
				if Compare(got.Key, want.key) != 0 || !bytes.Equal(got.Value, want.value) {
					t.Fatalf("seed %d: peeked %v, want %v", seed, got.Key, want.key)
				}
				if got.Key.Kind() != KindPut || got.Key.Seq() > seq || bytes.Equal(got.Key.User, all[i+j].key.User) {
					t.Fatalf("seed %d: peeked %v after %v at %d", seed, got.Key, all[i+j].key, seq)
				}
				if cap(got.Key.User) != len(got.Key.User) || cap(got.Value) != len(got.Value) {
					t.Fatalf("seed %d: an append to %v would overwrite the next entry", seed, got.Key)
				}
			}
			n := r.IntN(len(run) + 1)
			if n > 0 {
				m.Skip(n)
			} else {
				ok = m.Next()
			}
			i, peeked, total = i+max(n, 1), peeked+n, total+max(n, 1)
		}
		if err := m.Close(); err != nil {
			t.Fatal(err)
		}
	}
	if peeked < total/10 {
		t.Fatalf("only %d of %d entries came from Peek", peeked, total)
	}
}

func TestPeekBackAgainstModel(t *testing.T) {
	peeked, total := 0, 0
	for seed := range uint64(150) {
		r := seeded(t, seed)
		all := runEntries(r)
		lower, seq := []byte(nil), SeqMax
		if r.IntN(2) == 0 {
			lower = all[r.IntN(len(all))].key.User
		}
		if r.IntN(3) == 0 {
			seq = all[r.IntN(len(all))].key.Seq()
		}
		isWithin := func(i int) bool { return i >= 0 && bytes.Compare(all[i].key.User, lower) >= 0 }
		continuesKey := func(i int) bool {
			return i > 0 && i < len(all) && bytes.Equal(all[i].key.User, all[i-1].key.User)
		}

		m := mergeOfStretches(t, r, all, IterOptions{Lower: lower})
		for i, ok := len(all)-1, m.Last(); isWithin(i); {
			if !ok || Compare(m.Key(), all[i].key) != 0 {
				t.Fatalf("seed %d: not at entry %d, %v", seed, i, all[i].key)
			}
			var run []Entry
			if isOldestVersion := !continuesKey(i + 1); isOldestVersion {
				run = make([]Entry, r.IntN(20))
				run = run[:m.PeekBack(run, make([]byte, r.IntN(1000)), seq)]
			}
			if len(run) == 0 {
				ok = m.Prev()
			} else {
				ok = m.SkipBack(len(run))
			}
			i -= max(len(run), 1)

			for j, got := range run {
				at := i + 1 + j
				if !isWithin(at) || Compare(got.Key, all[at].key) != 0 || !bytes.Equal(got.Value, all[at].value) {
					t.Fatalf("seed %d: peeked %v in place of entry %d", seed, got.Key, at)
				}
				if got.Key.Kind() != KindPut || got.Key.Seq() > seq || continuesKey(at) {
					t.Fatalf("seed %d: peeked %v, which needs further checks at %d", seed, got.Key, seq)
				}
			}
			peeked += len(run)
			total += max(len(run), 1)
		}
		if err := m.Close(); err != nil {
			t.Fatal(err)
		}
	}
	if peeked < total/20 {
		t.Fatalf("only %d of %d entries came from PeekBack", peeked, total)
	}
}

func TestBlockLimit(t *testing.T) {
	for seed := range uint64(20) {
		r := seeded(t, seed)
		all := randomEntries(r, 100)
		it := open(t, build(t, WriterOptions{BlockBytes: 300}, all), nil).NewIter(IterOptions{})
		for ok := it.First(); ok; ok = it.Next() {
			for _, e := range all {
				user := e.key.User[:len(e.key.User)-r.IntN(2)*r.IntN(len(e.key.User)+1)]
				if it.block.searchWord(it.entry) < it.block.limit(user) && bytes.Compare(it.key, user) >= 0 {
					t.Fatalf("%q is below the limit for %q", it.key, user)
				}
			}
		}
		if err := it.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

func TestPinnedValueOutlastsTheEvictionOfItsBlock(t *testing.T) {
	es := entriesWithValues(600, 1000)
	rd := open(t, build(t, WriterOptions{Compress: true, SmallBlocks: true}, es), NewCache(64<<10))
	it := rd.NewIter(IterOptions{})
	m := new(Merge)
	m.Init([]MergeInput{{Iterator: it, Table: it}})
	if !m.Last() || m.PinValue() {
		t.Fatal("the value of a block that was just read from the file can be pinned")
	}
	if !m.First() || !m.Last() || !m.PinValue() {
		t.Fatal("the value of a cached block cannot be pinned")
	}

	value, pinned := m.Value(), it.block
	for m.Prev() {
	}
	checkGets(t, rd, es[:400])
	if !bytes.Equal(value, es[len(es)-1].value) {
		t.Errorf("the value has changed to %.32q", value)
	}
	if err := m.Close(); err != nil || pinned.pins.Load() != 0 {
		t.Errorf("Close: %v, and %d pins are left", err, pinned.pins.Load())
	}
}
