package main

import (
	"bytes"
	"strings"
	"testing"
)

// faulty wraps a store and injects one kind of wrong result into bulk loads or reverse scans.
type faulty struct {
	store
	fault string
}

func (f faulty) LoadSorted(n int, pair pairSource) error {
	switch f.fault {
	case "lost pair":
		n--
	case "corrupt load":
		return f.store.LoadSorted(n, func(i int) (key, value []byte) {
			key, value = pair(i)
			return key, corrupted(value)
		})
	}
	return f.store.LoadSorted(n, pair)
}

func (f faulty) ScanReverse(fn func(key, value []byte) bool) (int, error) {
	switch f.fault {
	case "ascending order":
		return f.store.Scan(nil, -1, fn)
	case "early end":
		return f.store.ScanReverse(func(key, value []byte) bool {
			fn(key, value)
			return false
		})
	case "corrupt scan":
		return f.store.ScanReverse(func(key, value []byte) bool {
			return fn(key, corrupted(value))
		})
	}
	return f.store.ScanReverse(fn)
}

func corrupted(value []byte) []byte {
	value = bytes.Clone(value)
	value[len(value)-1]++
	return value
}

func TestWrongResultFailsTheBulkRow(t *testing.T) {
	for _, test := range []struct{ fault, row, want string }{
		{"lost pair", rowBulkLoad, "1999 pairs of 2000"},
		{"corrupt load", rowBulkLoad, "checksum"},
		{"ascending order", rowBulkReverse, "scan met key"},
		{"early end", rowBulkReverse, "1 pairs of 2000"},
		{"corrupt scan", rowBulkReverse, "checksum"},
	} {
		t.Run(test.fault, func(t *testing.T) {
			c := tiny(t, "bbolt")
			c.Rows = selection{test.row}
			s, err := newSession(c)
			if err != nil {
				t.Fatal(err)
			}
			s.emit = func(r record) { t.Errorf("reported %+v", r) }

			err = s.stageBulk(func(dir string, o settings) (store, error) {
				opened, err := openBbolt(dir, o)
				return faulty{opened, test.fault}, err
			})
			if err == nil || !strings.Contains(err.Error(), test.want) {
				t.Errorf("got %v, want an error with %q", err, test.want)
			}
		})
	}
}
