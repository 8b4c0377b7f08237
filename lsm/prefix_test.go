package lsm

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"kvd/lsm/vfs"
)

// TestPrefix compares iterators over all short keys of three bytes, of which one is the last that
// there is, with the definition of a prefix within bounds.
func TestPrefix(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
	defer db.Close()
	keys := [][]byte{{}}
	for i := 0; len(keys[i]) < 3; i++ {
		for _, b := range []byte{0, 'a', 0xff} {
			keys = append(keys, append(slices.Clone(keys[i]), b))
		}
	}
	slices.SortFunc(keys, bytes.Compare)
	for _, key := range keys[1:] { // an empty one cannot be put
		if err := db.Put(key, nil, NoSync); err != nil {
			t.Fatal(err)
		}
	}
	for _, prefix := range keys {
		for _, lower := range keys {
			for _, upper := range keys {
				var want [][]byte
				for _, key := range keys[1:] {
					if bytes.HasPrefix(key, prefix) && bytes.Compare(key, lower) >= 0 &&
						(len(upper) == 0 || bytes.Compare(key, upper) < 0) {
						want = append(want, key)
					}
				}
				it := db.NewIter(IterOptions{Lower: lower, Upper: upper, Prefix: prefix})
				var got [][]byte
				for key := range it.All() {
					got = append(got, slices.Clone(key))
				}
				slices.Reverse(want)
				back := 0
				for ok := it.Last(); ok && back < len(want) && bytes.Equal(it.Key(), want[back]); ok = it.Prev() {
					back++
				}
				slices.Reverse(want)
				if err := it.Close(); err != nil || fmt.Sprint(got) != fmt.Sprint(want) || back != len(want) {
					t.Fatalf("prefix %q in [%q, %q): %q and %d backwards, want %q; %v", prefix, lower, upper,
						got, back, want, err)
				}
			}
		}
	}
}

// A prefix is binary: bytes that are invalid in UTF-8 are not trimmed like 0xff.
func TestPrefixThatIsNotText(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
	defer db.Close()
	keys := []string{"a\x80", "a\x81", "a\ufffd", "a\xfe\xff", "a\xff", "\x80", "\x81"}
	for _, key := range keys {
		if err := db.Put([]byte(key), nil, NoSync); err != nil {
			t.Fatal(err)
		}
	}
	for _, prefix := range keys {
		var got []string
		it := db.NewIter(IterOptions{Prefix: []byte(prefix)})
		for ok := it.First(); ok; ok = it.Next() {
			got = append(got, string(it.Key()))
		}
		if err := it.Close(); err != nil || !slices.Equal(got, []string{prefix}) {
			t.Errorf("prefix %q: keys %q, error %v", prefix, got, err)
		}
	}
}
