package compaction

import (
	"math/rand/v2"
	"testing"

	"kvd/sstable"
)

// TestSmallFlushes flushes many tables of 1% of the target size. For any key order, the table count
// must follow the data size, and write amplification must stay low.
func TestSmallFlushes(t *testing.T) {
	const flushes, entries = 20_000, 64
	order := rand.New(rand.NewPCG(1, 1)).Perm(flushes)
	for name, place := range map[string]func(i int) int{
		"ascending":  func(i int) int { return i },
		"descending": func(i int) int { return flushes - 1 - i },
		"shuffled":   func(i int) int { return order[i] },
	} {
		t.Run(name, func(t *testing.T) {
			s := makeSimTree(simConfig)
			maximum := 0
			for i := range flushes {
				lo := uint64(place(i) * entries)
				s.flush(lo, lo+entries-1, entries)
				s.settle(t)
				if i%100 > 0 {
					continue
				}
				s.checkRest(t)
				tables, targets := 0, s.config.Targets(&s.sizes)
				for level := range s.levels {
					n := len(s.levels[level])
					if tables += n; level > 0 && s.config.tooManyTables(&targets, level, n, s.sizes[level]) {
						t.Fatalf("after %d flushes level %d has %d tables: %v", i, level, n, s)
					}
				}
				maximum = max(maximum, tables)
			}
			t.Logf("at most %d tables: %v", maximum, s)
			if s.writeAmp() > 25 {
				t.Errorf("write amplification %.1f", s.writeAmp())
			}
			if perFlush := float64(s.jobs) / flushes; perFlush > 1 {
				t.Errorf("%.2f jobs for each flush", perFlush)
			}
		})
	}
}

// TestJoinTerminates checks that upper-level tables with a large overlap in the next level are not
// joined, because the outputSplitter would split them again.
func TestJoinTerminates(t *testing.T) {
	c := Config{BaseBytes: 100_000, TableBytes: 1000}
	l := Levels{}
	for i := range 50 {
		lo, hi := string(rune('A'+i)), string(rune('A'+i))+"z"
		l[5] = append(l[5], gapTable(uint64(100+i), lo, hi, 9, 0, 10))
		l[6] = append(l[6], gapTable(uint64(200+i), lo, hi, 1, 0, 1_500))
	}
	p := NewPicker(c)
	for n := 0; ; n++ {
		j, ok := p.Pick(&l, nil)
		if !ok {
			break
		}
		if n > 50 {
			t.Fatalf("no rest: %v", j)
		}
		if err := j.Check(&l); err != nil {
			t.Fatal(err)
		}
		lo, hi := j.Range()
		change := j.Change([]sstable.Meta{
			*gapTable(uint64(1000+n), string(lo), string(hi), 9, 0, j.InputBytes()),
		})
		var err error
		if l, err = l.Apply(&change); err != nil {
			t.Fatal(err)
		}
	}
	if n := len(l[5]); n == 50 {
		t.Errorf("%d tables of 10 bytes are left as they were", n)
	}
}
