package sstable

import (
	"bytes"
	"fmt"
	"testing"
)

// Copy must give the same entries as Add, for every pair of compressions and any mix of sizes.
func TestCopyPreservesEntries(t *testing.T) {
	options := []WriterOptions{
		{}, {Compress: true}, {Compress: true, Zstd: true}, {Compress: true, BlockBytes: 16 << 10},
	}
	for seed := range 2 * len(options) * len(options) {
		r := seeded(t, uint64(seed))
		var all, kept []entry
		for i := range 60 {
			value := bytes.Repeat([]byte{byte(i)}, []int{0, 100, 2100, 4000, 9000, 70_000}[r.IntN(6)])
			all = append(all, entry{MakeKey(fmt.Appendf(nil, "%04d", i/2), Seq(100-i), KindPut), value})
		}
		source := open(t, build(t, options[seed%len(options)], all), NewCache(0))
		it := source.NewIter(IterOptions{NoFill: true, ReadaheadBytes: r.IntN(2000)})
		o := options[seed/len(options)%len(options)]
		o.Num, o.UID = 8, testUID+1
		var file bytes.Buffer
		w := NewWriter(&file, o)
		for ok, i := it.First(), 0; ok; ok, i = it.Next(), i+1 {
			if r.IntN(4) > 0 {
				kept = append(kept, all[i])
				_ = w.Copy(it) // Finish returns the error
			}
		}
		meta, err := w.Finish()
		if err != nil || it.Close() != nil {
			t.Fatal(err, it.Err())
		}
		if added := build(t, o, kept); meta.RawBytes != added.meta.RawBytes || meta.Entries != added.meta.Entries {
			t.Fatalf("copied: %+v; added: %+v", meta, added.meta)
		}
		copied := &mem{data: file.Bytes(), meta: meta}
		copied.Reset(copied.data)
		reader := open(t, copied, NewCache(0))
		if err := reader.Verify(); err != nil {
			t.Fatal(err)
		}
		for _, e := range kept {
			value, _, seq, ok, err := reader.Get(nil, e.key.User, Hash(e.key.User), e.key.Seq())
			if !ok || seq != e.key.Seq() || !bytes.Equal(value, e.value) {
				t.Fatalf("%v: found %v at %d with %d bytes: %v", e.key, ok, seq, len(value), err)
			}
		}
	}
}

func TestCopyDoesNotCompressAgain(t *testing.T) {
	o := WriterOptions{Num: 7, UID: testUID, Compress: true}
	var entries []entry
	for i := range 10 {
		entries = append(entries, entry{MakeKey([]byte{byte(i)}, 5, KindPut), make([]byte, 8000)})
	}
	source := build(t, o, entries)
	it := open(t, source, NewCache(0)).NewIter(IterOptions{NoFill: true})
	defer it.Close()
	var file bytes.Buffer
	w := NewWriter(&file, o)
	for ok := it.First(); ok; ok = it.Next() {
		_ = w.Copy(it) // Finish returns the error
	}
	if _, err := w.Finish(); err != nil || !bytes.Equal(file.Bytes(), source.data) {
		t.Errorf("the copy differs from its source: %v", err)
	}
	if w.compressor.buffer != nil {
		t.Error("the compressor was used")
	}
}
