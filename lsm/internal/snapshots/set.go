// Package snapshots keeps the sequence numbers of the open snapshots of a database. Flushes,
// compactions and the range tombstone index ask it which versions readers can still see. Opening a
// snapshot, closing one and searching for one take amortized logarithmic time, in any order and
// with any number of open snapshots.
package snapshots

import (
	"slices"
	"sort"

	"kvd/sstable"
)

// Set is a multiset of sequence numbers. The zero value is empty. No method, not even a query, is
// safe for concurrent use.
type Set struct {
	// Entries are in ascending order. Closed ones stay until they are the majority, because
	// removing each one would move all later entries.
	entries  []entry
	closed   int    // entries with a count of 0
	open     int    // sum of the counts
	released uint64 // see Released
}

// entry counts the open snapshots at one sequence number. It is closed when the count reaches 0.
type entry struct {
	seq      sstable.Seq
	count    int
	next     int  // if count is 0: a later index, before which all entries are closed too
	reported bool // FirstIn has returned seq
}

// Len returns the number of open snapshots.
func (s *Set) Len() int { return s.open }

// Add adds a snapshot, which must not be older than any that was added before.
func (s *Set) Add(seq sstable.Seq) {
	s.open++
	if n := len(s.entries); n > 0 && s.entries[n-1].seq == seq && s.entries[n-1].count > 0 {
		s.entries[n-1].count++
		return
	}
	s.entries = append(s.entries, entry{seq: seq, count: 1})
}

// Remove removes a snapshot that was added.
func (s *Set) Remove(seq sstable.Seq) {
	i := s.search(seq)
	e := &s.entries[i]
	s.open--
	e.count--
	if e.count > 0 {
		return
	}

	if e.reported {
		s.released++
	}

	e.next = i + 1
	s.closed++
	if 2*s.closed > len(s.entries) {
		s.entries = slices.DeleteFunc(s.entries, func(e entry) bool { return e.count == 0 })
		s.closed = 0
	}
}

// search returns the index of the first open entry at or after seq, or len(s.entries).
func (s *Set) search(seq sstable.Seq) int {
	return s.skipClosed(sort.Search(len(s.entries), func(i int) bool {
		return s.entries[i].seq >= seq
	}))
}

// skipClosed returns the first index from i on that is not a closed entry. It shortens the path for
// later calls.
func (s *Set) skipClosed(i int) int {
	found := i
	for found < len(s.entries) && s.entries[found].count == 0 {
		found = s.entries[found].next
	}

	for i != found {
		e := &s.entries[i]
		i = e.next
		e.next = found
	}
	return found
}

// Oldest returns the sequence number of the oldest snapshot, or sstable.SeqMax if there is none.
func (s *Set) Oldest() sstable.Seq {
	if i := s.skipClosed(0); i < len(s.entries) {
		return s.entries[i].seq
	}
	return sstable.SeqMax
}

// AnyIn reports whether there is a snapshot in [from, to).
func (s *Set) AnyIn(from, to sstable.Seq) bool {
	i := s.search(from)
	return i < len(s.entries) && s.entries[i].seq < to
}

// FirstIn returns the oldest snapshot in [from, to), and makes Released report its removal.
func (s *Set) FirstIn(from, to sstable.Seq) (seq sstable.Seq, ok bool) {
	i := s.search(from)
	if i == len(s.entries) || s.entries[i].seq >= to {
		return 0, false
	}
	s.entries[i].reported = true
	return s.entries[i].seq, true
}

// Released returns a number that changes when the last snapshot at a sequence number that FirstIn
// has returned is removed. A caller that has put off work because of that snapshot can thus tell
// when to look again.
func (s *Set) Released() uint64 { return s.released }

// Separating returns, in ascending order, the snapshots that a flush or a compaction of entries
// with sequence numbers in [from, to] must know: those in [from, to), which can separate two
// versions, and the oldest snapshot if it is before from.
func (s *Set) Separating(from, to sstable.Seq) (seqs []sstable.Seq) {
	if oldest := s.Oldest(); oldest < from {
		seqs = append(seqs, oldest)
	}
	for i := s.search(from); i < len(s.entries) && s.entries[i].seq < to; i = s.skipClosed(i + 1) {
		seqs = append(seqs, s.entries[i].seq)
	}
	return seqs
}
