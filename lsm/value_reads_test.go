package lsm

import (
	"bytes"
	"testing"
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
