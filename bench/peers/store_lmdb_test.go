//go:build lmdb

package main

import "testing"

// A reader that kept its snapshot would be faster, and would go unnoticed in the read-only rows.
func TestReaderSeesLaterWrites(t *testing.T) {
	s, err := newSession(tiny(t, "lmdb"))
	if err != nil {
		t.Fatal(err)
	}
	db, err := openLMDB(s.Dir, s.base)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	reader, err := db.(readerOpener).OpenReader()
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()

	// The sequence has each kind of read after each kind.
	for i, kind := range []string{"get", "get", "scan", "scan", "get"} {
		key, want := []byte("key"), []byte{byte(i)}
		if err := db.Put(key, want); err != nil {
			t.Fatal(err)
		}

		var got []byte
		if kind == "get" {
			got, _, err = reader.Get(nil, key)
		} else {
			_, err = reader.Scan(key, 1, func(_, value []byte) bool {
				got = append(got, value...)
				return true
			})
		}
		if err != nil || string(got) != string(want) {
			t.Errorf("%s after write %d: got %v, %v", kind, i, got, err)
		}
	}
}
