package compaction

import (
	"bytes"
	"fmt"

	"kvd/sstable"
)

// Check verifies the invariants of Levels that can be checked from table metadata: each level is
// ordered, the tables of L1 and below are disjoint, bounds and counts are consistent, and file
// numbers are unique. It does not check that a level is newer than the levels below it, because
// bounds do not show which keys two tables share. It takes O(n) time if each L0 table comes from
// one flush.
func (l *Levels) Check() error {
	seen := make(map[uint64]int)
	for i := range l {
		for _, m := range l[i] {
			if err := checkMeta(m); err != nil {
				return fmt.Errorf("level %d: %w", i, err)
			}
			if was, dup := seen[m.Num]; dup {
				return fmt.Errorf("SSTable %d is in both level %d and level %d", m.Num, was, i)
			}
			seen[m.Num] = i
		}
	}

	if err := checkL0Order(l[0]); err != nil {
		return fmt.Errorf("level 0: %w", err)
	}

	for i := 1; i < NumLevels; i++ {
		for n := 1; n < len(l[i]); n++ {
			if err := checkNeighbours(l[i][n-1], l[i][n]); err != nil {
				return fmt.Errorf("level %d: %w", i, err)
			}
		}
	}
	return nil
}

// checkL0Order verifies that if two L0 tables overlap, every entry of the earlier table is newer
// than every entry of the later one. A lookup stops at the first table that contains its key.
func checkL0Order(tables []*sstable.Meta) error {
	for i, a := range tables {
		for _, b := range tables[i+1:] {
			if a.MaxSeq < b.MaxSeq {
				return fmt.Errorf("SSTable %d (seq <= %d) precedes newer SSTable %d (seq <= %d)",
					a.Num, a.MaxSeq, b.Num, b.MaxSeq)
			}
			if a.MinSeq > b.MaxSeq {
				// a is also newer than the rest, unless a later iteration finds them misordered.
				break
			}
			if a.Overlaps(b.Smallest.User, b.Largest.User) {
				return fmt.Errorf("SSTables %d and %d overlap in both keys and sequence numbers",
					a.Num, b.Num)
			}
		}
	}

	return nil
}

func checkNeighbours(a, b *sstable.Meta) error {
	if bytes.Compare(a.Largest.User, b.Smallest.User) >= 0 {
		return fmt.Errorf("SSTable %d ends at %v, not before SSTable %d, which starts at %v",
			a.Num, a.Largest, b.Num, b.Smallest)
	}
	return nil
}

func checkMeta(m *sstable.Meta) error {
	switch {
	case sstable.Compare(m.Smallest, m.Largest) > 0:
		return fmt.Errorf("SSTable %d: bounds %v and %v are reversed", m.Num, m.Smallest, m.Largest)
	case m.Entries == 0:
		return fmt.Errorf("SSTable %d has no entries", m.Num)
	case m.Tombstones > m.Entries:
		return fmt.Errorf("SSTable %d has %d tombstones but only %d entries",
			m.Num, m.Tombstones, m.Entries)
	case m.MinSeq > m.MaxSeq:
		return fmt.Errorf("SSTable %d: sequence bounds %d and %d are reversed",
			m.Num, m.MinSeq, m.MaxSeq)
	}
	return nil
}

// CheckTable reads a whole table and verifies that its keys ascend and that m describes it exactly:
// bounds, sequence numbers, counts and raw bytes. It does not close the iterator.
func CheckTable(m *sstable.Meta, it sstable.Iterator) error {
	got := sstable.Meta{Num: m.Num, UID: m.UID, Bytes: m.Bytes, MinSeq: sstable.SeqMax}
	var prev sstable.Key
	for ok := it.First(); ok; ok = it.Next() {
		k := it.Key()
		if got.Entries == 0 {
			got.Smallest = k.Clone()
		} else if sstable.Compare(prev, k) >= 0 {
			return fmt.Errorf("SSTable %d: keys out of order: %v is followed by %v", m.Num, prev, k)
		}

		prev.User = append(prev.User[:0], k.User...)
		prev.Trailer = k.Trailer
		got.MinSeq, got.MaxSeq = min(got.MinSeq, k.Seq()), max(got.MaxSeq, k.Seq())
		got.Entries++
		if k.Kind() == sstable.KindDelete {
			got.Tombstones++
		}
		got.RawBytes += uint64(len(k.User)) + uint64(len(it.Value()))
	}

	if err := it.Err(); err != nil {
		return err
	}

	got.Largest = prev
	if !sameMeta(m, &got) {
		return fmt.Errorf("SSTable %d has metadata %+v but contains %+v", m.Num, *m, got)
	}
	return nil
}

// sameMeta compares the fields that CheckTable computes.
func sameMeta(a, b *sstable.Meta) bool {
	sameKeys := sstable.Compare(a.Smallest, b.Smallest) == 0 &&
		sstable.Compare(a.Largest, b.Largest) == 0
	sameSeqs := a.MinSeq == b.MinSeq && a.MaxSeq == b.MaxSeq
	sameCounts := a.Entries == b.Entries && a.Tombstones == b.Tombstones && a.RawBytes == b.RawBytes
	return sameKeys && sameSeqs && sameCounts
}
