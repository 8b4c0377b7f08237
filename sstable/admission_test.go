package sstable

import (
	"bytes"
	"testing"
)

// mappedMem is a file whose reads all come from a memory mapping.
type mappedMem struct{ *mem }

func (m mappedMem) ReadMapped(p []byte, off int64) bool { return copy(p, m.data[off:]) == len(p) }

func (mappedMem) PrefetchMapped(int64, int) {}

func openMapped(t *testing.T, m *mem, c *Cache) *Reader {
	t.Helper()
	r, err := NewReader(mappedMem{m}, int64(len(m.data)), m.id(), c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close() })
	return r
}

// A disabled cache is always full, so these lookups decode single entries.
func TestMappedLookupsAgainstModel(t *testing.T) {
	for seed := range uint64(40) {
		r := seeded(t, seed)
		es := runEntries(r)
		m := build(t, WriterOptions{BlockBytes: 256 << r.IntN(5), Compress: seed%2 == 0}, es)
		checkGets(t, openMapped(t, m, NewCache(int64(seed%3)<<15)), es)
	}
}

// admissionStory reads a table that is eight times as large as its cache.
type admissionStory struct {
	t       *testing.T
	entries []entry
	reader  *Reader
}

func newAdmissionStory(t *testing.T, isMapped bool) admissionStory {
	s := admissionStory{t: t, entries: cachedEntries(100_000)}
	m := build(t, WriterOptions{}, s.entries)
	cache := NewCache(int64(len(m.data) / 8))
	if isMapped {
		s.reader = openMapped(t, m, cache)
	} else {
		s.reader = open(t, m, cache)
	}

	for i := 0; i < len(s.entries)/4; i += 20 {
		s.get(i)
	}
	if !cache.isFull.Load() {
		t.Fatal("the cache is not full")
	}
	return s
}

func (s admissionStory) get(i int) {
	e := s.entries[i]
	value, _, _, _, err := s.reader.Get(nil, e.key.User, Hash(e.key.User), SeqMax)
	if err != nil || !bytes.Equal(value, e.value) {
		s.t.Fatalf("%s: %q, %v", e.key.User, value, err)
	}
}

func (s admissionStory) seek(i int) {
	it := s.reader.NewIter(IterOptions{})
	defer it.Close()
	if e := s.entries[i]; !it.SeekGE(e.key.User) || !bytes.Equal(it.Value(), e.value) {
		s.t.Fatalf("%s: %q, %v", e.key.User, it.Value(), it.Err())
	}
}

// count returns the misses and the evictions that do causes.
func (s admissionStory) count(do func()) (misses, evictions uint64) {
	before := s.reader.cache.Metrics()
	do()
	after := s.reader.cache.Metrics()
	return after.Misses - before.Misses, after.Evictions - before.Evictions
}

func TestMappedBlocksThatAreReadOnceStayOutOfTheCache(t *testing.T) {
	reads := map[string]func(admissionStory, int){"get": admissionStory.get, "seek": admissionStory.seek}
	for name, read := range reads {
		for _, isMapped := range []bool{true, false} {
			s, r := newAdmissionStory(t, isMapped), seeded(t, 1)
			misses, evictions := s.count(func() {
				for range 5000 {
					read(s, r.IntN(len(s.entries)))
				}
			})

			share := float64(evictions) / float64(misses)
			if isMapped && share > 0.1 || !isMapped && share < 0.9 {
				t.Errorf("%s, mapped %v: %d evictions for %d misses", name, isMapped, evictions, misses)
			}
		}
	}
}

func TestMovingHotSetRarelyMissesTwice(t *testing.T) {
	missesOf := func(isMapped bool) uint64 {
		s, r := newAdmissionStory(t, isMapped), seeded(t, 1)
		misses, _ := s.count(func() {
			for range 40 {
				hot := r.Perm(len(s.entries))[:50]
				for range 10 * len(hot) {
					s.get(hot[r.IntN(len(hot))])
				}
			}
		})
		return misses
	}

	if mapped, unmapped := missesOf(true), missesOf(false); mapped > unmapped*8/5 {
		t.Errorf("%d misses, against %d if all blocks are admitted", mapped, unmapped)
	}
}
