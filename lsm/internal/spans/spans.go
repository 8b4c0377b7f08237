// Package spans records key ranges in which scans found only tombstones, so that later scans can
// seek past them. Without it, a consumer that repeatedly takes the first pair of a queue would step
// over all earlier tombstones, and n pairs would cost n*n steps.
//
// Every commit cuts the keys that it puts out of the spans before it becomes visible. A list that
// is loaded after a reader's sequence number therefore hides nothing from that reader, provided
// that the reader ignores newer spans. A scan cannot know what was committed while it ran, so a new
// span is at first only watched: commits cut it, but readers do not skip it. It becomes empty when
// a later scan confirms it, or immediately if there was no concurrent commit.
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
	empty        bool        // readers at since or later see no key in the span
	// Credit is the number of tombstones seen, minus the cost of cuts. The parts of a cut span
	// share it.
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
	deletedCredit       = 1 << 10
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
func (g *Set) Load() *List { return g.list.Load() }

// Clear discards all spans. Call it before keys that bypass Put become visible.
func (g *Set) Clear() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.list.Store(nil)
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

// Put cuts the keys that record puts out of the spans. last is the record's last sequence number,
// which must not be visible yet.
func (g *Set) Put(record []byte, last sstable.Seq) {
	if l := g.list.Load(); l != nil {
		g.cutAll(l, record, last)
	}
}

func (g *Set) cutAll(l *List, record []byte, last sstable.Seq) {
	if last > l.until {
		g.mu.Lock()
		if g.list.Load() == l {
			g.list.Store(nil)
		}
		g.mu.Unlock()
	}
	for ops := kv.WritesOf(record); ops.Next(); {
		if !ops.Kind.IsPut() {
			continue
		}
		if _, in := l.find(ops.Key); in {
			g.Cut(ops.Key)
		}
	}
}

// Cut splits the span that contains key into the parts before and after key. Once the cuts have
// used up the span's credit, it drops the span instead, so spans in ranges with many writes are
// short-lived.
func (g *Set) Cut(key []byte) {
	g.mu.Lock()
	defer g.mu.Unlock()

	l := g.list.Load()
	if l == nil {
		return
	}

	i, in := l.find(key)
	if !in {
		return
	}

	old := l.spans[i]
	others := len(l.spans) - 1
	next := append(make([]*Span, 0, len(l.spans)+1), l.spans[:i]...)
	*old.credit -= 1 + len(l.spans)/spansCopiedPerStep

	if *old.credit > 0 {
		behind := append(bytes.Clone(key), 0)
		left, right := *old, *old
		left.Upper = behind[:len(key)]
		right.Lower = behind
		for _, part := range []*Span{&left, &right} {
			if rangedel.Before(part.Lower, part.Upper) && others < maxSpans {
				next = append(next, part)
				others++
			}
		}
	}
	next = append(next, l.spans[i+1:]...)
	g.list.Store(&List{next, l.until})
}

// RecordDeleted records the ranges that a visible commit has deleted and not written to again. last
// is its last sequence number. Iterators skip an SSTable or a part of one by its sequence numbers,
// but only a span lets them skip deleted keys in a memtable, or in an SSTable that also has newer
// entries.
func (g *Set) RecordDeleted(record []byte, last sstable.Seq, commits CommitLock) {
	if l := g.list.Load(); l != nil && len(l.spans) >= maxDeletedSpans {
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
		g.Record(d.Lower, d.Upper, last, 0, deletedCredit, commits)
	}
}

// Record records that a reader at seq stepped over met tombstones, and found no live key, from
// lower to upper. expired is the Span.Expired of that range. Record gives up if the span list or
// the commit lock is busy, because a later scan will report the range again.
func (g *Set) Record(
	lower, upper []byte, seq sstable.Seq, expired int64, met int, commits CommitLock,
) {
	if l := g.list.Load(); l != nil {
		i, in := l.find(lower)
		if in && !rangedel.Before(l.spans[i].Upper, upper) &&
			(l.spans[i].empty || l.spans[i].since > seq) {
			return
		}
		// With more queues than maxSpans, replace spans rarely, so that most queues keep theirs.
		if !in && len(l.spans) >= maxSpans && rand.Uint32N(16) != 0 {
			return
		}
	}

	if !rangedel.Before(lower, upper) || !g.mu.TryLock() {
		return
	}
	defer g.mu.Unlock()

	lower, upper = bytes.Clone(lower), bytes.Clone(upper)
	for isLast := true; ; isLast = false { // first assume that there was no commit after seq
		next, watched := g.list.Load().with(lower, upper, seq, expired, isLast, met)
		last, ok := commits.TryLock()
		if !ok {
			return
		}
		if isLast && last != seq {
			commits.Unlock()
			continue
		}

		for _, w := range watched {
			w.since = last
		}

		next.until = last + spanLifetimeWrites
		g.list.Store(next) // all later commits see the new list
		commits.Unlock()
		return
	}
}

// with returns the list after a reader at seq has found no live key from lower to upper. If isLast
// is set, there was no commit after seq, and the whole range becomes empty. Otherwise only the
// parts that were already watched at seq do. The other parts are returned in watched, and the
// caller must set their since field.
func (l *List) with(
	lower, upper []byte, seq sstable.Seq, expired int64, isLast bool, met int,
) (next *List, watched []*Span) {
	if l == nil {
		l = new(List)
	}

	next = &List{spans: make([]*Span, 0, len(l.spans)+2)}
	worth := min(met, maxSpanCredit)
	watch := func(upTo []byte) {
		if !rangedel.Before(lower, upTo) {
			return
		}
		w := &Span{Lower: lower, Upper: upTo, Expired: expired, since: sstable.SeqMax,
			credit: &worth}
		if isLast {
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
		g := l.spans[i]
		watch(g.Lower)
		if !g.empty && g.since <= seq {
			part := *g
			part.Lower = lower
			part.empty = true
			part.since = seq
			part.Expired = expired
			if rangedel.Before(upper, g.Upper) {
				part.Upper = upper
			}
			g = &part
		}
		next.add(g)
		lower = g.Upper
	}

	watch(upper)
	if i < len(l.spans) {
		next.add(l.spans[i])
		next.spans = append(next.spans, l.spans[i+1:]...)
	}

	for len(next.spans) > maxSpans {
		oldest := slices.MinFunc(next.spans, func(a, b *Span) int {
			return cmp.Compare(a.since, b.since)
		})
		next.spans = slices.DeleteFunc(next.spans, func(g *Span) bool { return g == oldest })
	}
	return next, watched
}

// add appends g, merging it with the last span if both are empty and they are adjacent.
func (l *List) add(g *Span) {
	if n := len(l.spans); n > 0 {
		last := l.spans[n-1]
		if last.empty && g.empty && bytes.Equal(last.Upper, g.Lower) && last.Upper != nil {
			if last.credit != g.credit {
				*last.credit = min(*last.credit+*g.credit, maxSpanCredit)
			}
			l.spans[n-1] = &Span{Lower: last.Lower, Upper: g.Upper, since: max(last.since, g.since),
				Expired: max(last.Expired, g.Expired), empty: true, credit: last.credit}
			return
		}
	}
	l.spans = append(l.spans, g)
}
