package sstable

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/cespare/xxhash/v2"

	"kvd/cmd/kvprove/testform"
)

// isCorruption reports whether err is a *CorruptError, and fails the test for any other error.
func isCorruption(t *testing.T, err error) bool {
	t.Helper()
	var c *CorruptError
	if err != nil && !errors.As(err, &c) {
		t.Fatalf("error is not a *CorruptError: %v", err)
	}
	return err != nil
}

// checkCorrupt opens data and compares all that can be read with es.
func checkCorrupt(t *testing.T, data []byte, id ID, es []entry, mustFail bool) {
	t.Helper()
	rd, err := NewReader(bytes.NewReader(data), int64(len(data)), id, NewCache(1<<20))
	if isCorruption(t, err) {
		return
	}
	defer rd.Close()
	if err := rd.Verify(); !isCorruption(t, err) && mustFail {
		t.Fatal("Verify found nothing")
	}
	for _, e := range es {
		v, kind, _, ok, err := rd.Get(nil, e.key.User, Hash(e.key.User), e.key.Seq())
		if !isCorruption(t, err) && (!ok || kind != e.key.Kind() || !bytes.Equal(v, e.value)) {
			t.Fatalf("Get(%v) = %q, %v, %v", e.key, v, kind, ok)
		}
	}
	it := rd.NewIter(IterOptions{NoFill: true, ReadaheadBytes: 500})
	n := 0
	for ok := it.First(); ok; ok = it.Next() {
		if Compare(it.Key(), es[n].key) != 0 || !bytes.Equal(it.Value(), es[n].value) {
			t.Fatalf("entry %d is %v, want %v", n, it.Key(), es[n].key)
		}
		n++
	}
	if !isCorruption(t, it.Err()) && n != len(es) {
		t.Fatalf("%d entries of %d without an error", n, len(es))
	}
}

func TestFlippedByte(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	if testing.Short() {
		t.Skip("too long for -short")
	}
	es := randomEntries(seeded(t, 3), 40)
	for _, o := range []WriterOptions{{}, {Compress: true}, {Compress: true, Zstd: true}} {
		o.BlockBytes = 200
		es := es
		if o.Zstd { // which is slow to decode
			es = es[:8]
		}
		m := build(t, o, es)
		for i := range m.data {
			for _, flip := range []byte{0xff, 1 << (i & 7)} {
				data := slices.Clone(m.data)
				data[i] ^= flip
				checkCorrupt(t, data, m.id(), es, true)
			}
		}
	}
}

func TestTruncatedFile(t *testing.T) {
	es := randomEntries(seeded(t, 3), 40)
	m := build(t, WriterOptions{BlockBytes: 200}, es)
	for n := range m.data {
		_, err := NewReader(bytes.NewReader(m.data[:n]), int64(n), m.id(), nil)
		if !isCorruption(t, err) {
			t.Fatalf("opened with %d bytes of %d", n, len(m.data))
		}
		// The size is right but the bytes are not there.
		f := bytes.NewReader(m.data[:n])
		if _, err = NewReader(f, int64(len(m.data)), m.id(), nil); err == nil {
			t.Fatalf("opened with %d bytes there of %d", n, len(m.data))
		}
	}
	long := append(slices.Clone(m.data), m.data...)
	_, err := NewReader(bytes.NewReader(long), int64(len(long)), m.id(), nil)
	if !isCorruption(t, err) {
		t.Fatal("opened a table behind another")
	}
}

func TestWrongTable(t *testing.T) {
	m := build(t, WriterOptions{}, goldenEntries)
	for _, id := range []ID{{7, 1}, {8, testUID}, {}} {
		_, err := NewReader(m, int64(len(m.data)), id, nil)
		if !isCorruption(t, err) {
			t.Errorf("opened as %v", id)
		}
	}
}

// TestLaterVersion checks that a newer format version is rejected even if the footer is valid.
func TestLaterVersion(t *testing.T) {
	m := build(t, WriterOptions{}, goldenEntries)
	p := m.data[len(m.data)-footerBytes:]
	p[88]++
	binary.LittleEndian.PutUint64(p[112:], xxhash.Sum64(p[:112]))
	_, err := NewReader(m, int64(len(m.data)), m.id(), nil)
	if !isCorruption(t, err) || !strings.Contains(err.Error(), "format version 2") {
		t.Fatal(err)
	}
}

// TestMisplacedBlock checks that blocks of equal length fail verification if they are swapped or
// come from another table.
func TestMisplacedBlock(t *testing.T) {
	var es []entry
	for i := range 100 {
		es = append(es, entry{MakeKey(fmt.Appendf(nil, "%06d", i), 1, KindPut), make([]byte, 50)})
	}
	m := build(t, WriterOptions{Num: 7, UID: 1, BlockBytes: 200}, es)
	other := build(t, WriterOptions{Num: 7, UID: 2, BlockBytes: 200}, es)
	offsets := open(t, m, nil).index.offsets
	a, b, n := offsets[1], offsets[2], offsets[2]-offsets[1]
	if offsets[3]-b != n {
		t.Fatal("the test wants blocks of equal length")
	}
	swapped := slices.Clone(m.data)
	copy(swapped[a:a+n], m.data[b:])
	copy(swapped[b:b+n], m.data[a:])
	checkCorrupt(t, swapped, m.id(), es, true)
	alien := slices.Clone(m.data)
	copy(alien[a:a+n], other.data[a:])
	checkCorrupt(t, alien, m.id(), es, true)
	rd, err := NewReader(bytes.NewReader(alien), int64(len(alien)), m.id(), nil)
	if err != nil {
		t.Fatal(err)
	}
	var c *CorruptError
	if err := rd.Verify(); !errors.As(err, &c) || c.Offset != int64(a) || c.Num != 7 {
		t.Fatalf("Verify says %v, want corruption at %d", err, a)
	}
}

// TestVerifyFindsInconsistencies checks that Verify rejects tables with valid checksums but
// inconsistent contents.
func TestVerifyFindsInconsistencies(t *testing.T) {
	es := randomEntries(seeded(t, 5), 60)
	lies := map[string]func(w *Writer){
		"entries":    func(w *Writer) { w.props.Entries++ },
		"tombstones": func(w *Writer) { w.props.Tombstones++ },
		"sequence":   func(w *Writer) { w.props.MinSeq-- },
		"raw bytes":  func(w *Writer) { w.props.RawBytes++ },
		"expiry":     func(w *Writer) { w.expiry = nil },
		"smallest":   func(w *Writer) { w.props.Smallest.User = []byte{} },
		"filter":     func(w *Writer) { w.hashes[3] ^= 0x5555555555 },
		"order":      func(w *Writer) { w.block.entries[0].trailer = 0 },
		"separator": func(w *Writer) {
			w.index.keys, w.index.ends[0] = append([]byte{}, w.index.keys[w.index.ends[0]:]...), 0
			for i := range w.index.ends[1:] {
				w.index.ends[i+1] = min(w.index.ends[i+1], len(w.index.keys))
			}
		},
	}
	for name, lie := range lies {
		var buf bytes.Buffer
		w := NewWriter(&buf, WriterOptions{Num: 7, UID: testUID, BlockBytes: 300})
		for _, e := range es {
			if err := w.Add(e.key, e.value); err != nil {
				t.Fatal(err)
			}
		}
		lie(w)
		if _, err := w.Finish(); err != nil {
			t.Fatal(err)
		}
		rd, err := NewReader(bytes.NewReader(buf.Bytes()), int64(buf.Len()), ID{7, testUID}, nil)
		if err == nil {
			err = rd.Verify()
		}
		if !isCorruption(t, err) {
			t.Errorf("%s: nothing found", name)
		}
	}
}

// TestFailuresNamesEveryBadBlock checks that Failures continues after the first corrupt block.
func TestFailuresNamesEveryBadBlock(t *testing.T) {
	var es []entry
	for i := range 200 {
		es = append(es, entry{MakeKey(fmt.Appendf(nil, "%06d", i), 1, KindPut), make([]byte, 50)})
	}
	m := build(t, WriterOptions{Num: 7, UID: 1, BlockBytes: 200}, es)
	offsets := slices.Clone(open(t, m, nil).index.offsets)
	for _, bad := range [][]int{{}, {0}, {3, 4}, {0, 2, len(offsets) - 2}} {
		data := slices.Clone(m.data)
		for _, i := range bad {
			data[offsets[i]+20] ^= 4
		}
		rd, err := NewReader(bytes.NewReader(data), int64(len(data)), m.id(), nil)
		if err != nil {
			t.Fatal(err)
		}
		failed := rd.Failures(100)
		if len(failed) != len(bad) {
			t.Errorf("blocks %v are bad; failures %v", bad, failed)
		}
		for i, err := range failed {
			var c *CorruptError
			if !errors.As(err, &c) || c.Offset != int64(offsets[bad[i]]) {
				t.Errorf("failure %d of %v is %v", i, bad, err)
			}
		}
		if n := len(rd.Failures(2)); n != min(2, len(bad)) {
			t.Errorf("%d failures of at most 2", n)
		}
		if (rd.Verify() == nil) != (len(bad) == 0) {
			t.Errorf("blocks %v are bad, Verify says %v", bad, rd.Verify())
		}
	}
	if id, err := ReadID(m, int64(len(m.data))); err != nil || id != m.id() {
		t.Errorf("ReadID: %v, %v", id, err)
	}
	_, err := ReadID(m, int64(len(m.data))-1)
	isCorruption(t, err)
}

// TestCompressedBomb checks that a block with a huge declared size is rejected before memory is
// allocated for it.
func TestCompressedBomb(t *testing.T) {
	m := build(t, WriterOptions{}, goldenEntries)
	rd := open(t, m, nil)
	stored := binary.AppendUvarint(nil, maxBlockBytes+1)
	stored = append(append(stored, m.data[:20]...), blockSnappy)
	stored = binary.LittleEndian.AppendUint32(stored, uint32(checksum(stored, testUID, 0)))
	var s scratch
	if err := rd.decode(0, stored, &s); !isCorruption(t, err) || cap(s.plain) > 0 {
		t.Fatalf("error %v, %d bytes allocated", err, cap(s.plain))
	}
}

// These blocks have valid checksums, as if a faulty or a later version had written them.
func TestMalformedBlockIsCorruption(t *testing.T) {
	rd := open(t, build(t, WriterOptions{}, goldenEntries), nil)
	blockOf := func(kind Kind, value []byte) []byte {
		return encodeBlock([]entry{{MakeKey([]byte("k"), 1, kind), value}})
	}
	plain := blockOf(KindPut, make([]byte, 500))
	packed := zstdPayload(plain, len(plain))
	for name, c := range map[string]struct {
		kind    byte
		payload []byte
		reason  string
	}{
		"unknown type":      {blockZstd + 1, packed, "unknown block type"},
		"huge size":         {blockZstd, zstdPayload(plain, maxBlockBytes+1), "invalid length"},
		"size too small":    {blockZstd, zstdPayload(plain, len(plain)-1), "malformed compressed"},
		"size too large":    {blockZstd, zstdPayload(plain, len(plain)+1), "malformed compressed"},
		"truncated frame":   {blockZstd, packed[:len(packed)-1], "malformed compressed"},
		"no payload":        {blockZstd, nil, "compressed"},
		"short expiry time": {blockRaw, blockOf(KindExpiring, []byte("1234567")), "entry"},
		"expiry time of 0":  {blockRaw, blockOf(KindExpiring, make([]byte, 8)), "entry"},
		"unknown kind":      {blockRaw, blockOf(KindExpiring+1, []byte("12345678")), "entry"},
	} {
		stored := append(slices.Clone(c.payload), c.kind)
		stored = binary.LittleEndian.AppendUint32(stored, uint32(checksum(stored, testUID, 0)))
		err := rd.decode(0, stored, new(scratch))
		if !isCorruption(t, err) || !strings.Contains(err.Error(), c.reason) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// zstdPayload compresses plain, and declares that it has the given size.
func zstdPayload(plain []byte, size int) []byte {
	c := compressor{kind: blockZstd}
	body := c.body(plain)
	return append(c.appendHeader(nil, size, len(body)), body...)
}

func TestUnknownProperty(t *testing.T) {
	p := Properties{Meta: Meta{Smallest: MakeKey([]byte("a"), 1, 1), Entries: 1}}
	p.Largest = p.Smallest
	b := appendProperties(nil, &p)
	if _, reason := decodeProperties(append(slices.Clone(b), 99<<1, 2, 'h', 'i')); reason == "" {
		t.Error("a two-byte varint in one byte was accepted") // 99<<1 has its top bit set
	}
	optional := append(binary.AppendUvarint(slices.Clone(b), 99<<1), 2, 'h', 'i')
	if _, reason := decodeProperties(optional); reason != "" {
		t.Errorf("optional: %s", reason)
	}
	required := append(binary.AppendUvarint(slices.Clone(b), 99<<1|1), 2, 'h', 'i')
	if _, reason := decodeProperties(required); reason == "" {
		t.Error("an unknown required property was accepted")
	}
}
