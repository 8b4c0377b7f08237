// Package spans records key ranges in which scans found only tombstones, so that later scans can
// seek past them. Without it, a consumer that repeatedly takes the first pair of a queue would step
// over all earlier tombstones, and n pairs would cost n*n steps.
//
// A span must never hide a key that is written into it later. Every commit therefore cuts the keys
// that it puts out of the spans before it becomes visible. A reader loads the list after it has
// chosen its sequence number, and ignores the spans that are newer, so it misses no key.
//
// A scan cannot know what was committed while it ran, so a span has two states. A new span is only
// watched: commits cut it, but readers do not skip it. It becomes empty, and may be skipped, when a
// later scan confirms it, or immediately if there was no concurrent commit.
//
// Expired entries count as tombstones, but only for readers whose time has reached Span.Expired.
package spans

import (
	"bytes"
	"cmp"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"

	"kvd/lsm/internal/rangedel"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// Set holds the spans of a database. The zero value is empty. It is safe for concurrent use.
type Set struct {
	list atomic.Pointer[List] // nil if there are no spans
	mu   sync.Mutex           // serializes changes of list
}

// List is an immutable state of a Set. Nil is empty.
type List struct {
	spans []*Span     // sorted and disjoint
	until sstable.Seq // a commit after this sequence number discards the list
}

// Span is an immutable key range.
type Span struct {
	Lower, Upper []byte      // a nil Upper is unbounded
	Expired      int64       // the latest expiry time of its entries, or 0 if none has one
	since        sstable.Seq // all keys put after this have been cut out of the span
	empty        bool        // readers at since or later see no key in it; otherwise it is watched
	// credit is what the span is worth: the number of tombstones seen, minus the cost of its cuts.
	// The parts of a cut span share it.
	credit *int
}

const (
	maxSpans           = 1 << 10 // bounds the search in every commit
	spansCopiedPerStep = 64      // copying this many costs as much as skipping a tombstone
	maxSpanCredit      = 1 << 20
	spanLifetimeWrites = 4 << 20 // writes without a new span until the list is discarded

	// A range deletion becomes a span only while there are fewer than maxDeletedSpans, because
	// each new span copies the list. One commit adds at most maxDeletedPerCommit.
	maxDeletedSpans     = 64
	maxDeletedPerCommit = 4
	deletedCredit       = 1 << 10 // the Span.credit of a range deletion
)

// CommitLock is the lock under which commits take their sequence numbers.
type CommitLock interface {
	// TryLock returns the last sequence number that was taken, if it acquires the lock.
	TryLock() (last sstable.Seq, ok bool)
	Unlock()
}

// At is the CommitLock of a view that cannot change while Record runs. It is the sequence number of
// that view.
type At sstable.Seq

// TryLock implements CommitLock.
func (a At) TryLock() (last sstable.Seq, ok bool) { return sstable.Seq(a), true }

// Unlock implements CommitLock.
func (At) Unlock() {}

// Load returns the current spans. A reader must call it after it has chosen its sequence number.
func (s *Set) Load() *List { return s.list.Load() }

// Clear discards all spans. Call it before keys that bypass Put become visible.
func (s *Set) Clear() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.list.Store(nil)
}

// find returns the index of the first span that ends after key, and whether it contains key.
func (l *List) find(key []byte) (i int, in bool) {
	lo, hi := 0, len(l.spans)
	for lo < hi {
		mid := int(uint(lo+hi) / 2)
		if rangedel.Before(key, l.spans[mid].Upper) {
			hi = mid
		} else {
			lo = mid + 1
		}
	}
	return lo, lo < len(l.spans) && bytes.Compare(l.spans[lo].Lower, key) <= 0
}

// Over returns the span that contains key and that a reader at seq may skip, or nil.
func (l *List) Over(key []byte, seq sstable.Seq) *Span {
	if l != nil {
		if i, in := l.find(key); in && l.spans[i].empty && l.spans[i].since <= seq {
			return l.spans[i]
		}
	}
	return nil
}

// Put cuts the keys that an encoded batch puts out of the spans. last is the batch's last sequence
// number, which must not be visible yet.
func (s *Set) Put(record []byte, last sstable.Seq) {
	if l := s.list.Load(); l != nil {
		s.cutAll(l, record, last)
	}
}

// cutAll is the slow path of Put. It also discards a list that has outlived spanLifetimeWrites.
func (s *Set) cutAll(l *List, record []byte, last sstable.Seq) {
	if last > l.until {
		s.mu.Lock()
		if s.list.Load() == l {
			s.list.Store(nil)
		}
		s.mu.Unlock()
	}

	for ops := kv.WritesOf(record); ops.Next(); {
		if !ops.Kind.IsPut() {
			continue
		}
		if _, in := l.find(ops.Key); in {
			s.Cut(ops.Key)
		}
	}
}

// Cut splits the span that contains key into the parts before and after key. Once the cuts have
// used up the span's credit, it drops the span instead, so spans in ranges with many writes are
// short-lived.
func (s *Set) Cut(key []byte) {
	s.mu.Lock()
	defer s.mu.Unlock()

	l := s.list.Load()
	if l == nil {
		return
	}

	i, in := l.find(key)
	if !in {
		return
	}

	old := l.spans[i]
	count := len(l.spans) - 1 // of the spans in the next list
	next := append(make([]*Span, 0, len(l.spans)+1), l.spans[:i]...)
	*old.credit -= 1 + len(l.spans)/spansCopiedPerStep

	if *old.credit > 0 {
		successor := append(bytes.Clone(key), 0) // the smallest key after key
		left, right := *old, *old
		left.Upper = successor[:len(key)]
		right.Lower = successor
		for _, part := range []*Span{&left, &right} {
			if rangedel.Before(part.Lower, part.Upper) && count < maxSpans {
				next = append(next, part)
				count++
			}
		}
	}
	next = append(next, l.spans[i+1:]...)
	s.list.Store(&List{next, l.until})
}

// RecordDeleted records the ranges that a visible commit, the encoded batch in record, has deleted
// and not written to again. last is its last sequence number. Iterators skip an SSTable or a part
// of one by its sequence numbers, but only a span lets them skip deleted keys in a memtable, or in
// an SSTable that also has newer entries.
func (s *Set) RecordDeleted(record []byte, last sstable.Seq, commits CommitLock) {
	if l := s.list.Load(); l != nil && len(l.spans) >= maxDeletedSpans {
		return
	}

	deleted := make([]Span, 0, maxDeletedPerCommit)
	for ops := kv.WritesOf(record); ops.Next(); {
		switch {
		case ops.Kind == kv.KindDeleteRange && len(deleted) < maxDeletedPerCommit:
			deleted = append(deleted, Span{Lower: ops.Key, Upper: rangedel.NilIfEmpty(ops.Value)})
		case ops.Kind.IsPut():
			deleted = slices.DeleteFunc(deleted, func(d Span) bool {
				return bytes.Compare(d.Lower, ops.Key) <= 0 && rangedel.Before(ops.Key, d.Upper)
			})
		}
	}

	for _, d := range deleted {
		s.Record(d.Lower, d.Upper, last, 0, deletedCredit, commits)
	}
}

// Record records that a reader at seq stepped over the given number of tombstones, and found no
// live key, from lower to upper. expired is the Span.Expired of that range. Record gives up if the
// span list or the commit lock is busy, because a later scan will report the range again.
func (s *Set) Record(
	lower, upper []byte, seq sstable.Seq, expired int64, tombstones int, commits CommitLock,
) {
	if l := s.list.Load(); l != nil {
		// If one span covers the range, the scan is of use only to confirm it. That requires the
		// span to have been watched since seq or earlier.
		i, in := l.find(lower)
		isCovered := in && !rangedel.Before(l.spans[i].Upper, upper)
		if isCovered && (l.spans[i].empty || l.spans[i].since > seq) {
			return
		}

		// With more queues than maxSpans, replace spans rarely, so that most queues keep theirs.
		if !in && len(l.spans) >= maxSpans && rand.Uint32N(16) != 0 {
			return
		}
	}

	if !rangedel.Before(lower, upper) || !s.mu.TryLock() {
		return
	}
	defer s.mu.Unlock()

	lower, upper = bytes.Clone(lower), bytes.Clone(upper)

	// The new list is built outside the commit lock, first on the assumption that there was no
	// commit after seq. If the lock shows otherwise, it is built again.
	for isLatest := true; ; isLatest = false {
		next, watched := s.list.Load().with(lower, upper, seq, expired, isLatest, tombstones)
		last, ok := commits.TryLock()
		if !ok {
			return
		}
		if isLatest && last != seq {
			commits.Unlock()
			continue
		}

		for _, w := range watched {
			w.since = last
		}

		next.until = last + spanLifetimeWrites
		s.list.Store(next) // all later commits see the new list
		commits.Unlock()
		return
	}
}

// with returns a copy of l with the result of a scan: a reader at seq has found no live key from
// lower to upper. If isLatest is set, there was no commit after seq, and the whole range becomes
// empty. Otherwise only the parts that were already watched at seq do. The other parts are returned
// in watched, and the caller must set their since field.
func (l *List) with(
	lower, upper []byte, seq sstable.Seq, expired int64, isLatest bool, tombstones int,
) (next *List, watched []*Span) {
	if l == nil {
		l = new(List)
	}

	next = &List{spans: make([]*Span, 0, len(l.spans)+2)}
	credit := min(tombstones, maxSpanCredit)

	// lower advances through the range. addNew adds a span for the part from there up to upTo,
	// which no existing span covers.
	addNew := func(upTo []byte) {
		if !rangedel.Before(lower, upTo) {
			return
		}
		w := &Span{Lower: lower, Upper: upTo, Expired: expired, since: sstable.SeqMax,
			credit: &credit}
		if isLatest {
			w.since = seq
			w.empty = true
		} else {
			watched = append(watched, w)
		}
		next.add(w)
		lower = upTo
	}

	i, _ := l.find(lower)
	next.spans = append(next.spans, l.spans[:i]...)
	for ; i < len(l.spans) && rangedel.Before(l.spans[i].Lower, upper); i++ {
		span := l.spans[i]
		addNew(span.Lower)
		if !span.empty && span.since <= seq { // the scan confirms the part that it has covered
			part := *span
			part.Lower = lower
			part.empty = true
			part.since = seq
			part.Expired = expired
			if rangedel.Before(upper, span.Upper) {
				part.Upper = upper
			}
			span = &part
		}
		next.add(span)
		lower = span.Upper
	}

	addNew(upper)
	if i < len(l.spans) {
		next.add(l.spans[i]) // only the first span after the range can merge with it
		next.spans = append(next.spans, l.spans[i+1:]...)
	}

	for len(next.spans) > maxSpans {
		oldest := slices.MinFunc(next.spans, func(a, b *Span) int {
			return cmp.Compare(a.since, b.since)
		})
		next.spans = slices.DeleteFunc(next.spans, func(span *Span) bool { return span == oldest })
	}
	return next, watched
}

// add appends span, merging it with the last span if both are empty and they are adjacent.
func (l *List) add(span *Span) {
	if n := len(l.spans); n > 0 {
		last := l.spans[n-1]
		if last.empty && span.empty && bytes.Equal(last.Upper, span.Lower) && last.Upper != nil {
			if last.credit != span.credit {
				*last.credit = min(*last.credit+*span.credit, maxSpanCredit)
			}
			l.spans[n-1] = &Span{Lower: last.Lower, Upper: span.Upper,
				since: max(last.since, span.since), Expired: max(last.Expired, span.Expired),
				empty: true, credit: last.credit}
			return
		}
	}
	l.spans = append(l.spans, span)
}
