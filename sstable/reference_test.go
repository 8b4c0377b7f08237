package sstable

import (
	"bytes"
	"errors"
	"io"
	"testing"
)

var referenceEntries = []entry{
	{MakeKey([]byte("apple"), 9, KindReference), AppendReference(nil, 3000)},
	{MakeKey([]byte("apple"), 5, KindPut), []byte("inline")},
	{MakeKey([]byte("apricot"), 7, KindReference), AppendReference(nil, maxEntryBytes)},
}

func TestReferencesAreStoredAndCounted(t *testing.T) {
	r := open(t, build(t, WriterOptions{}, referenceEntries), nil)
	checkGets(t, r, referenceEntries)
	if err := r.Verify(); err != nil || r.Properties().ReferencedBytes != 3000+maxEntryBytes {
		t.Errorf("%+v, %v", r.Properties(), err)
	}
	r.props.ReferencedBytes++
	if !isCorruption(t, r.Verify()) {
		t.Error("Verify accepts a wrong total")
	}
}

func TestWriterRejectsMalformedReferences(t *testing.T) {
	for _, stored := range [][]byte{nil, {0}, {0x80}, {1, 1}, AppendReference(nil, maxEntryBytes+1)} {
		if NewWriter(io.Discard, WriterOptions{}).Add(referenceEntries[0].key, stored) == nil {
			t.Errorf("the reference %x is accepted", stored)
		}
	}
}

func TestReferencesAndValueFilesCannotBeIngested(t *testing.T) {
	for _, c := range []struct {
		kind        Kind
		isValueFile bool
		want        error
	}{{KindPut, false, nil}, {KindPut, true, ErrNotExternal}, {KindReference, false, ErrNotExternal}} {
		var file bytes.Buffer
		w := NewWriter(&file, WriterOptions{UID: testUID, IsValueFile: c.isValueFile})
		addErr := w.Add(MakeKey([]byte("k"), 0, c.kind), []byte{9})
		if _, err := w.Finish(); addErr != nil || err != nil {
			t.Fatal(addErr, err)
		}
		if _, err := ReadExternal(bytes.NewReader(file.Bytes()), int64(file.Len())); !errors.Is(err, c.want) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

func TestSampleDrawsEntriesInProportionToTheirSize(t *testing.T) {
	var es []entry
	for i, size := range []int{300, 1000, 200, 5000, 400} {
		es = append(es, entry{MakeKey([]byte{'k', byte(i)}, Seq(i), KindPut), make([]byte, size)})
	}
	for _, o := range []WriterOptions{{BlockBytes: 1}, {}, {BlockBytes: 64 << 10}, {Compress: true}} {
		r := open(t, build(t, o, es), nil)
		it := r.NewIter(IterOptions{NoFill: true})
		drawn := make([]int, len(es))
		for offset := range r.Properties().DataBytes {
			k, err := it.Sample(offset)
			if err != nil || Compare(k, es[k.Seq()].key) != 0 {
				t.Fatalf("%+v, offset %d: %v, %v", o, offset, k, err)
			}
			drawn[k.Seq()]++
		}
		it.Close()
		for i, n := range drawn {
			if overhead := n - len(es[i].value); n == 0 || !o.Compress && (overhead < 0 || overhead > 50) {
				t.Errorf("%+v: a value of %d bytes is drawn at %d offsets", o, len(es[i].value), n)
			}
		}
	}
}
