package sstable

import (
	"bytes"
	"fmt"
	"slices"
	"sync"
	"testing"

	"kvd/cmd/kvprove/testform"
)

func openPaged(t testing.TB, m *mem, c *Cache) *Reader {
	t.Helper()
	r, err := NewReaderWithin(m, int64(len(m.data)), m.id(), c, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close() })
	return r
}

func TestPagedTableEqualsTableInMemory(t *testing.T) {
	testform.Slow(t)
	for seed := range uint64(9) {
		r := seeded(t, seed)
		es := randomEntries(r, 1+r.IntN(testform.Size(300, 300, 1500)))
		for seq := Seq(400); seq > 0; seq-- { // the versions of one key span several pages
			last := es[len(es)-1].key.User
			if seq == 400 {
				last = append(bytes.Clone(last[:min(len(last), 100)]), bytes.Repeat([]byte{0xff}, 20)...)
			}
			if k := MakeKey(last, seq, KindPut); Compare(es[len(es)-1].key, k) < 0 {
				es = append(es, entry{k, fmt.Appendf(nil, "%0200d", seq)})
			}
		}
		m := build(t, WriterOptions{BlockBytes: 1 + r.IntN(100), FilterBitsPerKey: []int{-1, 10, 40}[seed/3]}, es)
		cache := NewCache([]int64{0, 64 << 10, 1 << 20}[seed%3])
		whole, paged := open(t, m, nil), openPaged(t, m, cache)
		checkGets(t, paged, es)
		it := paged.NewIter(IterOptions{ReadaheadBytes: r.IntN(2) * 5000})
		compareMoves(t, r, it, es, testform.Size(500, 500, 3000))
		for range testform.Size(4, 4, 20) {
			i := r.IntN(len(es))
			lower, upper := es[i].key.User, append(bytes.Clone(es[i+r.IntN(len(es)-i)].key.User), 0)
			checkBounded(t, paged, es, lower, upper)
			offset := r.Uint64N(whole.props.DataBytes)
			want, _ := whole.NewIter(IterOptions{}).Sample(offset)
			matches, _ := paged.filterMatches(Hash(upper), readWait)
			got, err := it.Sample(offset)
			if err != nil || Compare(got, want) != 0 || !bytes.Equal(paged.KeyAt(offset), whole.KeyAt(offset)) ||
				paged.Between(lower, upper) != whole.Between(lower, upper) ||
				matches != whole.MayContain(Hash(upper)) {
				t.Fatalf("the readers differ at offset %d, or in [%q, %q): %v", offset, lower, upper, err)
			}
		}
		if err := paged.Verify(); err != nil {
			t.Error(err)
		}
		it.Close()
		paged.Close()
		if x := cache.Metrics(); x.UsedBytes != 0 || x.PinnedBytes != 0 {
			t.Errorf("after Close: %+v", x)
		}
	}
}

// The readers share the slots of a small cache.
func TestFiltersAndIndexesStayWithinTheirLimit(t *testing.T) {
	const limit = 200 << 10
	es, cache := cachedEntries(4000), NewCache(128<<10)
	cache.log.poison = true
	var readers sync.WaitGroup
	for i := range 10 { // they would need 1 MiB
		m := build(t, WriterOptions{BlockBytes: 1}, es[i:])
		rd, err := NewReaderWithin(m, int64(len(m.data)), m.id(), cache, limit)
		if err != nil {
			t.Fatal(err)
		}
		defer rd.Close()
		readers.Go(func() {
			for _, e := range es[i:] {
				cell := cache.Readers().Enter()
				v, _, _, _, err := rd.Get(nil, e.key.User, Hash(e.key.User), SeqMax)
				cell.Exit()
				if !bytes.Equal(v, e.value) {
					t.Errorf("table %d: %v has %q, %v", i, e.key, v, err)
					return
				}
			}
		})
	}
	readers.Wait()
	if n := cache.Metrics().PinnedBytes; n > limit*11/10 || n < limit/3 {
		t.Errorf("%d bytes are pinned", n)
	}
}

// A byte of the filter or the index changes before the first read, or after it.
func TestCorruptPageIsNeverNotFound(t *testing.T) {
	es := cachedEntries(300)
	m := build(t, WriterOptions{BlockBytes: 1}, es)
	used := openPaged(t, m, nil)
	checkGets(t, used, es)
	foot := used.paged.foot
	header := foot.index.offset + indexHeaderBytes + uint64(len(used.paged.directory.Load().top.prefix))
	for at := foot.filter.offset; at < foot.index.end(); at += 23 {
		m.data[at] ^= 0xff
		for _, rd := range []*Reader{used, openPaged(t, m, nil)} {
			isReported := slices.ContainsFunc(es, func(e entry) bool {
				v, _, _, _, err := rd.Get(nil, e.key.User, Hash(e.key.User), SeqMax)
				if err == nil && !bytes.Equal(v, e.value) {
					t.Fatalf("offset %d: %v has %q", at, e.key, v)
				}
				return isCorruption(t, err)
			})
			if isInDirectory := rd == used && at >= foot.index.offset && at < header; isReported == isInDirectory {
				t.Errorf("offset %d: reported: %v", at, isReported)
			}
			it, n := rd.NewIter(IterOptions{}), 0
			for ok := it.Last(); ok; ok = it.Prev() {
				n++
			}
			if mayFail := at >= foot.index.offset; !(isCorruption(t, it.Close()) && mayFail) && n != len(es) {
				t.Errorf("offset %d: a scan ended after %d entries", at, n)
			}
		}
		m.data[at] ^= 0xff
	}
}

// tailReadCounter counts the reads of the filter and the index.
type tailReadCounter struct {
	*mem
	dataBytes, tailReads int64
}

func (f *tailReadCounter) ReadAt(p []byte, off int64) (int, error) {
	if off >= f.dataBytes {
		f.tailReads++
	}
	return f.mem.ReadAt(p, off)
}

func TestFirstUseCachesTheIndex(t *testing.T) {
	es := cachedEntries(1000)
	f := &tailReadCounter{mem: build(t, WriterOptions{BlockBytes: 1, FilterBitsPerKey: -1}, es)}
	rd, err := NewReaderWithin(f, int64(len(f.data)), f.id(), NewCache(64<<10), 0)
	if err != nil {
		t.Fatal(err)
	}
	defer rd.Close()
	f.dataBytes, f.tailReads = int64(rd.props.DataBytes), 0
	if checkGets(t, rd, es); f.tailReads != 1 {
		t.Errorf("%d reads of the index", f.tailReads)
	}
}

// The pages are adjacent in the cache, and far more than one insertion examines.
func TestDataBlocksDoNotEvictARunOfPages(t *testing.T) {
	cache := NewCache(1 << 20)
	defer cache.Close()
	rd := &Reader{cache: cache, blocks: 1 << 20}
	rd.initPaged(footer{})
	cache.register(rd)
	for i := range 2000 {
		cache.preload(rd, rd.blocks+i, &block{data: make([]byte, 100)})
	}
	before, admitted := cache.pageBytes, 0
	data := &block{data: make([]byte, 16<<10), searchTable: make([]byte, 16)}
	for i := range 1000 {
		if cache.insert(rd, i, data); rd.cached(i) != nil {
			admitted++
		}
	}
	if before == 0 || cache.pageBytes != before || admitted < 300 {
		t.Errorf("%d of %d bytes of pages are left after %d insertions", cache.pageBytes, before, admitted)
	}
}

// The cache is smaller than the stored index, and has no room for the filter.
func TestColdLookupReadsOnlyItsDataBlock(t *testing.T) {
	es, r := cachedEntries(20_000), seeded(t, 1)
	f := &tailReadCounter{mem: build(t, WriterOptions{BlockBytes: 1, FilterBitsPerKey: 40}, es)}
	cache := NewCache(220 << 10)
	rd, err := NewReaderWithin(f, int64(len(f.data)), f.id(), cache, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer rd.Close()
	f.dataBytes = int64(rd.props.DataBytes)
	it := rd.NewIter(IterOptions{NoFill: true})
	if !it.Last() || it.Close() != nil || cache.Metrics().UsedBytes > 0 {
		t.Errorf("after a scan with NoFill: %v, %+v", it.Err(), cache.Metrics())
	}
	lookUp := func(suffix string) {
		for range 4000 {
			key := slices.Concat(es[r.IntN(len(es))].key.User, []byte(suffix))
			if _, _, _, ok, err := rd.Get(nil, key, Hash(key), SeqMax); err != nil || ok != (suffix == "") {
				t.Fatalf("%s: found %v, %v", key, ok, err)
			}
		}
	}
	lookUp("")
	f.tailReads = 0
	if lookUp(""); f.tailReads > 40 {
		t.Errorf("4000 lookups read the filter or the index %d times", f.tailReads)
	}
	before := cache.Lookups()
	if lookUp("missing"); cache.Lookups()-before > 40 {
		t.Errorf("4000 lookups of missing keys needed %d data blocks", cache.Lookups()-before)
	}
}

// Lookups that PendingGet.Finish completes also make a paged table skip its filter. A corrupt block
// then still fails only the keys that the filter admits.
func TestPendingGetsSkipThePagedFilter(t *testing.T) {
	es := cachedEntries(100)
	m := build(t, WriterOptions{BlockBytes: 1, FilterBitsPerKey: 40}, es)
	rd := openPaged(t, m, NewCache(1<<20))
	checkGets(t, rd, es[99:]) // caches the pages
	get := func(key []byte) (bool, error) {
		_, _, _, _, err := rd.StartGet(nil, key, Hash(key), SeqMax)
		pending, isPending := err.(*PendingGet)
		if !isPending {
			t.Fatalf("%s: StartGet returned %v", key, err)
		}
		_, _, _, ok, err := pending.Finish(nil, key)
		return ok, err
	}
	for _, e := range es[1 : 1+skipFilterStreak] {
		if ok, err := get(e.key.User); !ok || err != nil {
			t.Fatalf("%v: found %v, %v", e.key, ok, err)
		}
	}
	m.data[1] ^= 0xff
	if _, err := get(es[0].key.User); !isCorruption(t, err) {
		t.Errorf("the key of the corrupt block: %v", err)
	}
	if ok, err := get([]byte("0000000")); ok || err != nil {
		t.Errorf("a missing key before it: found %v, %v", ok, err)
	}
}
