package lsm

import (
	"bytes"
	"testing"
	"time"
)

// blockLookups returns the number of blocks that read looks up.
func (s *separatedDB) blockLookups(read func()) uint64 {
	before := s.Metrics().Cache
	read()
	after := s.Metrics().Cache
	return after.Hits + after.Misses - before.Hits - before.Misses
}

func TestHasReadsNoSeparatedValue(t *testing.T) {
	withSeparatedDB(t, func(s *separatedDB) {
		key := separatedKey(7)
		ofGet := s.blockLookups(func() { _, _ = s.Get(key) })
		s.must(s.View(func(txn *Txn) error {
			for i, has := range []func([]byte) (bool, error){s.Has, txn.Has, txn.snap.Has, s.NewIndexedBatch().Has} {
				var found bool
				if n := s.blockLookups(func() { found, _ = has(key) }); !found || n != ofGet-1 {
					s.t.Errorf("method %d: %v after %d blocks; Get reads %d", i, found, n, ofGet)
				}
			}
			return nil
		}))
	})
}

func TestExpiryReadsNoSeparatedValue(t *testing.T) {
	withSeparatedDB(t, func(s *separatedDB) {
		key := separatedKey(7)
		ofHas := s.blockLookups(func() { _, _ = s.Has(key) })
		s.must(s.View(func(txn *Txn) error {
			n := s.blockLookups(func() {
				for _, expiry := range []func([]byte) (time.Time, error){s.Expiry, txn.snap.Expiry, txn.Expiry} {
					_, err := expiry(key)
					s.must(err)
				}
			})
			if n > 4*ofHas { // a transaction looks the key up twice
				s.t.Errorf("Expiry read %d blocks in four lookups; Has reads %d", n, ofHas)
			}
			return nil
		}))
	})
}

func TestNoFillScanReadsEachValueBlockOnce(t *testing.T) {
	withSeparatedDB(t, func(s *separatedDB) {
		s.writeAll(600) // six in a block
		s.put(5, 100_000)
		s.must(s.Flush())
		s.rest()
		pairs := 0
		n := s.blockLookups(func() {
			it := s.NewIter(IterOptions{NoFill: true})
			for key, value := range it.All() {
				if bytes.Equal(value, s.want[string(key)]) {
					pairs++
				}
			}
			s.must(it.Close())
		})
		if pairs != separatedKeys || n > separatedKeys/4 {
			s.t.Errorf("%d correct pairs from %d blocks", pairs, n)
		}
	})
}
