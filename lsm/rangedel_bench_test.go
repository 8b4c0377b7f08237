package lsm

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"

	"kvd/cmd/kvprove/testform"
)

const documentFields = 4

func fieldKey(i int) []byte { return fmt.Appendf(nil, "document/%010d", i) }

// documentsDB loads 200,000 fields, and returns a function that replaces a random document by one field.
func documentsDB(b *testing.B) (db *DB, fields int, replace func()) {
	db, fields = benchDB(b), testform.Size(20_000, 200_000, 200_000)
	b.Cleanup(func() { mustClose(b, db) })
	value, random := benchValue(), rand.New(rand.NewPCG(1, 1))
	for i := range fields {
		check(b, db.Put(fieldKey(i), value, NoSync))
	}
	check(b, db.Compact(b.Context(), nil, nil))
	return db, fields, func() {
		first := random.IntN(fields/documentFields) * documentFields
		err := db.DeleteRange(fieldKey(first), fieldKey(first+documentFields), NoSync)
		if err = errors.Join(err, db.Put(fieldKey(first), value, NoSync)); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkSmallRangeDeletes(b *testing.B) {
	_, _, replace := documentsDB(b)
	for b.Loop() {
		replace()
	}
}

func BenchmarkReadsAfterSmallRangeDeletes(b *testing.B) {
	db, fields, replace := documentsDB(b)
	for range fields / documentFields { // 50,000
		replace()
	}
	keys := make([][]byte, 1<<16)
	for i := range keys {
		keys[i] = fieldKey(rand.IntN(fields))
	}
	scan := func(b *testing.B, from []byte, pairs int) {
		it := db.NewIter(IterOptions{})
		for ok := it.SeekGE(from); ok && pairs > 1; ok = it.Next() {
			pairs--
		}
		if err := it.Close(); err != nil {
			b.Fatal(err)
		}
	}
	b.Run("get", func(b *testing.B) {
		for i := 0; b.Loop(); i++ {
			if _, err := db.Get(keys[i%len(keys)]); err != nil && err != ErrNotFound {
				b.Fatal(err)
			}
		}
	})
	b.Run("scan of 10", func(b *testing.B) {
		for i := 0; b.Loop(); i++ {
			scan(b, keys[i%len(keys)], 10)
		}
	})
	b.Run("full scan", func(b *testing.B) {
		for b.Loop() {
			scan(b, nil, fields)
		}
	})
}
