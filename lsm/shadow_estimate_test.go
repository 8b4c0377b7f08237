package lsm

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/vfs"
)

// shadowStory is a database of 4000 values of 1000 bytes in simulated time.
type shadowStory struct {
	t    *testing.T
	db   *DB
	full uint64
}

const shadowPairs = 4000

func runShadowStory(t *testing.T, c compaction.Config, story func(s *shadowStory)) {
	synctest.Test(t, func(t *testing.T) {
		o := roomyOptions(vfs.NewMem())
		o.MemtableBytes, o.Compaction = 8<<20, c
		s := &shadowStory{t: t, db: mustOpen(t, "data", o)}
		s.write(0, shadowPairs, 1000)
		check(t, s.db.Compact(t.Context(), nil, nil))
		s.full = s.bytes()
		story(s)
		mustClose(t, s.db)
	})
}

func (s *shadowStory) write(from, to, size int) {
	s.t.Helper()
	value, r := make([]byte, size), rand.NewChaCha8([32]byte{1})
	for i := from; i < to; i++ {
		_, _ = r.Read(value) // never fails
		check(s.t, s.db.Put(fmt.Appendf(nil, "%06d", i), value, NoSync))
	}
}

func (s *shadowStory) bytes() (sum uint64) {
	for _, l := range s.db.Metrics().Levels {
		sum += l.Bytes
	}
	return sum
}

// has wants the tables to have so many of 100 bytes that they had in the beginning.
func (s *shadowStory) has(what string, minimum, maximum uint64) {
	s.t.Helper()
	synctest.Wait()
	if b := s.bytes(); 100*b < minimum*s.full || 100*b > maximum*s.full {
		s.t.Errorf("%s: %d of %d bytes, want %d to %d %%", what, b, s.full, minimum, maximum)
	}
}

// The space of large values that are overwritten with tiny ones is reclaimed without further
// writes.
func TestWhatSmallValuesReplaceLeavesTheDisk(t *testing.T) {
	testform.Slow(t)
	upper := compaction.Config{BaseBytes: 256 << 10, TableBytes: 64 << 10}
	for name, story := range map[string]func(s *shadowStory){
		"in a table": func(s *shadowStory) {
			s.write(0, shadowPairs, 0)
			check(s.t, s.db.Flush())
			time.Sleep(10 * writeIdleAfter)
			s.has("when nobody writes", 0, 10)
		},
		"in memory": func(s *shadowStory) {
			s.write(0, shadowPairs, 0)
			time.Sleep(10 * writeIdleAfter)
			s.has("when nobody writes", 0, 10)
		},
		"beside somebody who writes": func(s *shadowStory) {
			s.write(0, shadowPairs, 0)
			for range 200 {
				s.write(0, 1, 0)
				time.Sleep(writeIdleAfter / 2)
			}
			s.has("after 10 s", 0, 10)
		},
		"a part, in turns": func(s *shadowStory) {
			for i := range shadowPairs / 3 {
				s.write(3*i, 3*i+1, 0)
			}
			time.Sleep(10 * writeIdleAfter)
			s.has("when nobody writes", 60, 80)
		},
		"a snapshot is open": func(s *shadowStory) {
			seen := s.db.NewSnapshot()
			s.write(0, shadowPairs, 0)
			check(s.t, s.db.Flush())
			time.Sleep(time.Minute)
			before := s.db.Metrics().CompactedWrittenBytes
			for range 100 {
				s.write(0, 1, 0)
				time.Sleep(2 * writeIdleAfter)
			}
			if n := s.db.Metrics().CompactedWrittenBytes - before; n > 0 {
				s.t.Errorf("%d bytes were written anew for nothing", n)
			}
			if v, err := seen.Get([]byte("000007")); err != nil || len(v) != 1000 {
				s.t.Errorf("the snapshot sees %d bytes, %v", len(v), err)
			}
			s.has("what the snapshot sees stays", 100, 110)
			check(s.t, seen.Close())
			time.Sleep(10 * writeIdleAfter)
			s.has("when it is closed", 0, 10)
		},
	} {
		t.Run(name, func(t *testing.T) { runShadowStory(t, compaction.Config{}, story) })
		t.Run(name+", more levels", func(t *testing.T) { runShadowStory(t, upper, story) })
	}
}

// With bursts of deletions, the tree is rewritten when their garbage pays for it, not in every pause.
func TestBurstsOfDeletionsRewriteLittle(t *testing.T) {
	testform.Slow(t)
	synctest.Test(t, func(t *testing.T) {
		o := roomyOptions(vfs.NewMem())
		o.MemtableBytes = 8 << 20
		s := &shadowStory{t: t, db: mustOpen(t, "data", o)}
		const pairs, bursts, each = 60_000, 10, 3000 // more than minIdleFlushBytes each
		s.write(0, pairs, 400)
		check(t, s.db.Compact(t.Context(), nil, nil))
		s.full = s.bytes()
		before := s.db.Metrics()
		for i, key := range rand.New(rand.NewPCG(1, 1)).Perm(pairs)[:bursts*each] {
			check(t, s.db.Delete(fmt.Appendf(nil, "%06d", key), NoSync))
			if (i+1)%each == 0 {
				time.Sleep(10 * writeIdleAfter)
			}
		}
		time.Sleep(time.Minute) // only a longer pause than the others shows that the bursts have ended
		m := s.db.Metrics()
		written := m.FlushedBytes + m.CompactedWrittenBytes -
			before.FlushedBytes - before.CompactedWrittenBytes
		deleted := s.full * bursts * each / pairs
		// The first pause with a tenth of garbage rewrites 90% of the tree, a further quarter of garbage
		// 65%, and the final rest 50%. That is 4.1 times what was deleted.
		if float64(written) > 4.2*float64(deleted) {
			t.Errorf("%.1f bytes were written for each that was deleted",
				float64(written)/float64(deleted))
		}
		s.has("when all has ended", 50, 56)
		mustClose(t, s.db)
	})
}

// Overwrites with values of varying size do not count as shadowed bytes, so ordinary overwrites
// cause no garbage compactions.
func TestOverwritesOfAllSizesShadowNothing(t *testing.T) {
	runShadowStory(t, compaction.Config{}, func(s *shadowStory) {
		random := rand.New(rand.NewPCG(1, 1))
		for range 2 {
			for i := range shadowPairs {
				s.write(i, i+1, random.IntN(2000))
			}
			check(t, s.db.Flush())
		}
		for _, level := range s.db.state.Load().version.levels {
			for _, m := range level {
				if m.Reclaimable > m.Bytes/20 {
					t.Errorf("%d of %d bytes", m.Reclaimable, m.Bytes)
				}
			}
		}
	})
}

// A counter shadows only one older version, however often it changes, so pauses between its updates
// cause no flushes.
func TestCounterCausesNoFlushes(t *testing.T) {
	runShadowStory(t, compaction.Config{}, func(s *shadowStory) {
		before := s.db.Metrics().FlushedBytes
		for range 10 {
			for range shadowPairs {
				s.write(7, 8, 1)
			}
			time.Sleep(2 * writeIdleAfter)
		}
		if after := s.db.Metrics().FlushedBytes; after != before {
			t.Errorf("%d bytes were flushed", after-before)
		}
	})
}
