package sstable

import (
	"bytes"
	"encoding/binary"
	"slices"
	"testing"

	"github.com/cespare/xxhash/v2"

	"kvd/cmd/kvprove/testform"
)

// blockEntries returns all entries of a block.
func blockEntries(b *block) []entry {
	var es []entry
	for i := range b.entries() {
		suffix, trailer, value := b.entry(i)
		user := append(slices.Clone(b.commonPrefix()), suffix...)
		es = append(es, entry{Key{user, trailer}, value})
	}
	return es
}

// encodeBlock is the payload of es, which need not be in order.
func encodeBlock(es []entry) []byte {
	var w blockWriter
	var last []byte
	for _, e := range es {
		// The prefix of all: in order or not.
		last = w.add(e.key, e.value, CommonPrefix(last, e.key.User))
	}
	return w.append(nil)
}

func FuzzBlock(f *testing.F) {
	f.Add(encodeBlock(goldenEntries))
	f.Add(encodeBlock(randomEntries(seeded(f, 1), 50)))
	var short []entry // entries for the fast path of nextBelow
	for i := range 20 {
		key := append([]byte("prefix"), bytes.Repeat([]byte{byte(i)}, 1+i)...)
		short = append(short, entry{MakeKey(key, Seq(1)<<(2*i), KindPut), key[i/4:]})
	}
	f.Add(encodeBlock(short))
	f.Add(encodeBlock(referenceEntries))
	f.Fuzz(checkBlock)
}

// TestWideBlock runs the checks of FuzzBlock on a block with 32-bit offsets. As a fuzz seed, that
// block would make all inputs large and the fuzzer a hundred times slower.
func TestWideBlock(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	wide := encodeBlock([]entry{
		{MakeKey(make([]byte, 300), 1, 0), make([]byte, 70_000)},
		{MakeKey([]byte("k"), 2, KindPut), []byte("v")},
	})
	if reason := decodeBlock(new(block), wide, make([]byte, searchTableBytes(wide))); reason != "" {
		t.Fatal(reason)
	}
	checkBlock(t, wide)
	for off := range 400 {
		for bit := range 8 {
			flipped := bytes.Clone(wide)
			flipped[off] ^= 1 << bit
			checkBlock(t, flipped)
		}
	}
}

// checkCommonEntries checks that checkCommonEntry accepts nothing that checkEntry rejects.
func checkCommonEntries(t *testing.T, data []byte) {
	for start := range min(len(data), 400) {
		e := data[start:min(start+9+start%130, len(data))]
		if head, ok := checkCommonEntry(e); ok {
			if want, isValid := new(block).checkEntry(e); !isValid || head != want {
				t.Fatalf("entry %x has head %x, want %x and %v", e, head, want, isValid)
			}
		}
	}
}

// checkBlock checks that an accepted payload can be read and encoded again.
func checkBlock(t *testing.T, data []byte) {
	var b, again block
	checkCommonEntries(t, data)
	for _, user := range []string{"", "ap", "prefix\x05", "\xff"} {
		target := MakeKey([]byte(user), SeqMax, KindPut)
		if decodeEntryFor(&b, data, make([]byte, oneEntryTableBytes), target, 0) == "" {
			b.entry(0)
		}
	}
	if decodeBlock(&b, data, make([]byte, searchTableBytes(data))) != "" {
		return
	}
	es := blockEntries(&b)
	checkMoves(t, &b, es)
	for _, e := range es {
		b.find(e.key.User, e.key.Trailer)
		b.find(e.key.User[:len(e.key.User)/2], 0)
	}
	p := encodeBlock(es)
	if reason := decodeBlock(&again, p, make([]byte, searchTableBytes(p))); reason != "" {
		t.Fatal(reason)
	}
	for i, e := range blockEntries(&again) {
		if Compare(e.key, es[i].key) != 0 || !bytes.Equal(e.value, es[i].value) {
			t.Fatalf("entry %d was %v, is %v", i, es[i].key, e.key)
		}
	}
	if !bytes.Equal(p, encodeBlock(blockEntries(&again))) {
		t.Fatal("encoding is not canonical")
	}
}

// checkMoves checks that iterating over a block yields its entries, singly and in runs.
func checkMoves(t *testing.T, b *block, es []entry) {
	it := TableIter{block: b}
	ok := it.set(0)
	for i, e := range es {
		if !ok || Compare(it.Key(), e.key) != 0 || !bytes.Equal(it.value, e.value) {
			t.Fatalf("move %d: %v, want %v", i, it.Key(), e.key)
		}
		var run [3]Entry
		var keys [256]byte
		for j, got := range run[:b.decodeRun(run[:], keys[:], i, noLimit, SeqMax)] {
			if want := es[i+1+j]; Compare(got.Key, want.key) != 0 || !bytes.Equal(got.Value, want.value) {
				t.Fatalf("run after entry %d: %v, want %v", i, got.Key, want.key)
			}
		}
		ok = it.nextBelow(noLimit)
	}
	if ok {
		t.Fatal("more moves than entries")
	}
}

func FuzzFooter(f *testing.F) {
	m := build(f, WriterOptions{}, goldenEntries)
	f.Add(m.data[len(m.data)-footerBytes:], uint64(len(m.data)))
	f.Fuzz(func(t *testing.T, p []byte, size uint64) {
		if len(p) == footerBytes { // else hardly any input gets past the checksum
			p = slices.Clone(p)
			binary.LittleEndian.PutUint64(p[112:], xxhash.Sum64(p[:112]))
		}
		foot, reason := decodeFooter(p, size)
		if reason == "" && !bytes.Equal(appendFooter(nil, foot), p) {
			t.Fatalf("%+v encodes to other bytes", foot)
		}
	})
}

func FuzzIndex(f *testing.F) {
	var b indexBuilder
	for _, e := range randomEntries(seeded(f, 2), 30) {
		b.add(4000, e.key.User, nil)
	}
	f.Add(b.append(nil), []byte("key"))
	f.Fuzz(func(t *testing.T, p, user []byte) {
		x, reason := decodeIndex(p)
		if reason != "" {
			return
		}
		if n := x.memoryBytes(); n > 8*len(p) {
			t.Fatalf("%d bytes of memory for %d", n, len(p))
		}
		var b indexBuilder
		for i := range x.blocks() {
			user := append(slices.Clone(x.prefix), x.suffix(i)...)
			if j := x.find(user); j > i || !x.isSeparator(i, user) || !x.isSeparator(j, user) {
				t.Fatalf("separator %d found at %d", i, j)
			}
			b.add(int(x.offsets[i+1]-x.offsets[i]), user, nil)
		}
		if i := x.find(user); i < x.blocks() {
			x.isSeparator(i, user)
		}
		again, reason := decodeIndex(b.append(nil))
		if reason != "" || !slices.Equal(again.offsets, x.offsets) {
			t.Fatalf("does not encode again: %s", reason)
		}
	})
}

func FuzzProperties(f *testing.F) {
	m := build(f, WriterOptions{Compress: true, Zstd: true}, randomEntries(seeded(f, 2), 30))
	p := open(f, m, nil).Properties()
	f.Add(appendProperties(nil, &p))
	p.ReferencedBytes = 3000
	p.IsValueFile = true
	f.Add(appendProperties(nil, &p))
	f.Fuzz(func(t *testing.T, b []byte) {
		p, reason := decodeProperties(b)
		if reason != "" {
			return
		}
		e := appendProperties(nil, &p)
		q, reason := decodeProperties(e)
		if reason != "" || !bytes.Equal(appendProperties(nil, &q), e) {
			t.Fatalf("does not encode again: %s", reason)
		}
	})
}

// FuzzReader opens tables with valid checksums and arbitrary contents.
func FuzzReader(f *testing.F) {
	var b indexBuilder
	p := encodeBlock(goldenEntries)
	b.add(len(p)+trailerBytes, []byte("apricot"), nil)
	m := build(f, WriterOptions{}, goldenEntries)
	props := open(f, m, nil).Properties()
	f.Add(p, b.append(nil), appendProperties(nil, &props), []byte("apple"), blockRaw)
	f.Add(p, []byte{}, []byte{}, []byte("apple"), blockSnappy)
	long := encodeBlock([]entry{{MakeKey([]byte("apple"), 1, KindExpiring), bytes.Repeat([]byte{1}, 200)}})
	f.Add(zstdPayload(long, len(long)), []byte{}, []byte{}, []byte("apple"), blockZstd)
	f.Add(p, []byte{}, []byte{}, []byte("apple"), blockZstd+1)
	referring := open(f, build(f, WriterOptions{}, referenceEntries), nil).Properties()
	f.Add(encodeBlock(referenceEntries), []byte{}, appendProperties(nil, &referring), []byte("apple"), blockRaw)
	f.Fuzz(func(t *testing.T, payload, index, properties, user []byte, kind byte) {
		data := append(slices.Clone(payload), kind)
		data = binary.LittleEndian.AppendUint32(data, uint32(checksum(data, testUID, 0)))
		if len(index) == 0 {
			var b indexBuilder
			b.add(len(data), []byte("apricot"), nil)
			index = b.append(nil)
		}
		if len(properties) == 0 {
			q := props
			q.DataBytes = uint64(len(data))
			properties = appendProperties(nil, &q)
		}
		foot := footer{id: ID{7, testUID}}
		for len(data)%lineBytes != 0 {
			data = append(data, 0)
		}
		foot.filter.offset = uint64(len(data))
		foot.filter.sum = checksum(nil, testUID, foot.filter.offset)
		for _, s := range []struct {
			s *section
			p []byte
		}{{&foot.index, index}, {&foot.properties, properties}} {
			at := uint64(len(data))
			*s.s = section{at, uint64(len(s.p)), checksum(s.p, testUID, at)}
			data = append(data, s.p...)
		}
		foot.fileBytes = uint64(len(data)) + footerBytes
		data = appendFooter(data, foot)
		readAnything(t, data, user)
	})
}

// readAnything exercises every read operation. They may fail, but must not panic or hang.
func readAnything(t *testing.T, data, user []byte) {
	rd, err := NewReader(bytes.NewReader(data), int64(len(data)), ID{7, testUID}, NewCache(1<<20))
	if isCorruption(t, err) {
		return
	}
	defer rd.Close()
	isCorruption(t, rd.Verify())
	for _, u := range [][]byte{user, nil, []byte("apple"), []byte("apricot")} {
		_, _, _, _, err := rd.Get(nil, u, Hash(u), SeqMax)
		isCorruption(t, err)
	}
	for _, o := range []IterOptions{{}, {NoFill: true, ReadaheadBytes: 100}} {
		it := rd.NewIter(o)
		n := 0
		for ok := it.First(); ok; ok = it.Next() {
			if n++; n > len(data)*100 {
				t.Fatal("no end")
			}
		}
		for ok := it.Last(); ok; ok = it.Prev() {
			n--
		}
		if it.Err() == nil && n != 0 {
			t.Fatalf("%d entries more forwards than backwards", n)
		}
		it.SeekGE(user)
		it.SeekLT(user)
		if size := rd.Properties().DataBytes; size > 0 {
			_, err := it.Sample(Hash(user) % size)
			isCorruption(t, err)
		}
		isCorruption(t, it.Close())
	}
}

// FuzzCorruptTable changes arbitrary bytes of a table. Every read must return the correct result or
// an error.
func FuzzCorruptTable(f *testing.F) {
	es := randomEntries(seeded(f, 3), 40)
	tables := map[bool]*mem{}
	for _, isZstd := range []bool{false, true} {
		tables[isZstd] = build(f, WriterOptions{BlockBytes: 200, Compress: true, Zstd: isZstd}, es)
		f.Add([]byte{1, 0, 0xff}, isZstd)
	}
	f.Fuzz(func(t *testing.T, edits []byte, isZstd bool) {
		m := tables[isZstd]
		data := slices.Clone(m.data)
		for ; len(edits) >= 3; edits = edits[3:] {
			data[int(binary.LittleEndian.Uint16(edits))%len(data)] ^= edits[2]
		}
		checkCorrupt(t, data, m.id(), es, !bytes.Equal(data, m.data))
	})
}
