package lsm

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

// tombstoneSpans records key ranges in which scans found only tombstones, so that later scans can
// seek past them. Without it, a consumer that repeatedly takes the first pair of a queue would step
// over all earlier tombstones, and n pairs would cost n*n steps.
//
// Every commit cuts the keys that it puts out of the spans before it becomes visible. A list that
// is loaded after a reader's sequence number therefore hides nothing from that reader, provided
// that the reader ignores newer spans. A scan cannot know what was committed while it ran, so a new
// span is at first only watched: commits cut it, but readers do not skip it. It becomes empty when
// a later scan confirms it, or immediately if there was no concurrent commit.
type tombstoneSpans struct {
	list atomic.Pointer[spanList] // nil if there are no spans
	mu   sync.Mutex               // serializes changes of list
}

// spanList is immutable.
type spanList struct {
	spans []*span     // sorted and disjoint
	until sstable.Seq // a commit after this sequence number discards the list
}

type span struct {
	lower, upper []byte      // a nil upper is unbounded
	since        sstable.Seq // all keys put after this have been cut out of the span
	empty        bool        // readers at since or later see no key in the span
	// Credit is the number of tombstones seen, minus the cost of cuts. The parts of a cut span
	// share it.
	credit *int
}

const (
	spanCheckInterval     = 16   // tombstones between two searches for a span
	minSpanTombstones     = 32   // tombstones needed to record a span
	compactSpanTombstones = 1024 // tombstones that trigger a compaction
	// One scan records at most this many spans. A long scan gains little from them.
	maxSpansPerScan = 8

	maxSpans           = 1 << 10 // bounds the search in every commit
	spansCopiedPerStep = 64      // copying this many costs as much as skipping a tombstone
	maxSpanCredit      = 1 << 20
	spanLifetimeWrites = 4 << 20 // writes without a new span until the list is discarded
)

// find returns the index of the first span that ends after key, and whether it contains key.
func (l *spanList) find(key []byte) (i int, in bool) {
	lo, hi := 0, len(l.spans)
	for lo < hi {
		mid := int(uint(lo+hi) / 2)
		if rangedel.Before(key, l.spans[mid].upper) {
			hi = mid
		} else {
			lo = mid + 1
		}
	}
	return lo, lo < len(l.spans) && bytes.Compare(l.spans[lo].lower, key) <= 0
}

// over returns the span that contains key and that a reader at seq may skip, or nil.
func (l *spanList) over(key []byte, seq sstable.Seq) *span {
	if l != nil {
		if i, in := l.find(key); in && l.spans[i].empty && l.spans[i].since <= seq {
			return l.spans[i]
		}
	}
	return nil
}

// put cuts the keys that record puts out of the spans. last is the record's last sequence number,
// which must not be visible yet.
func (g *tombstoneSpans) put(record []byte, last sstable.Seq) {
	if l := g.list.Load(); l != nil {
		g.cutAll(l, record, last)
	}
}

func (g *tombstoneSpans) cutAll(l *spanList, record []byte, last sstable.Seq) {
	if last > l.until {
		g.mu.Lock()
		if g.list.Load() == l {
			g.list.Store(nil)
		}
		g.mu.Unlock()
	}
	for ops := kv.WritesOf(record); ops.Next(); {
		if ops.Kind != sstable.KindPut {
			continue
		}
		if _, in := l.find(ops.Key); in {
			g.cut(ops.Key)
		}
	}
}

// cut splits the span that contains key into the parts before and after key. Once the cuts have
// used up the span's credit, it drops the span instead, so spans in ranges with many writes are
// short-lived.
func (g *tombstoneSpans) cut(key []byte) {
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
	old, others := l.spans[i], len(l.spans)-1
	next := append(make([]*span, 0, len(l.spans)+1), l.spans[:i]...)
	if *old.credit -= 1 + len(l.spans)/spansCopiedPerStep; *old.credit > 0 {
		behind := append(bytes.Clone(key), 0)
		left, right := *old, *old
		left.upper, right.lower = behind[:len(key)], behind
		for _, part := range []*span{&left, &right} {
			if rangedel.Before(part.lower, part.upper) && others < maxSpans {
				next, others = append(next, part), others+1
			}
		}
	}
	next = append(next, l.spans[i+1:]...)
	g.list.Store(&spanList{next, l.until})
}

// recordSpan records that a reader at seq stepped over met tombstones, and found no live key, from
// lower to upper. It gives up if the span list or the commit lock is busy, because a later scan
// will report the range again.
func (db *DB) recordSpan(lower, upper []byte, seq sstable.Seq, met int) {
	if met >= compactSpanTombstones {
		db.compactor.requestCompaction(lower, upper)
	}
	g := &db.spans
	if l := g.list.Load(); l != nil {
		i, in := l.find(lower)
		if in && !rangedel.Before(l.spans[i].upper, upper) &&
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
		next, watched := g.list.Load().with(lower, upper, seq, isLast, met)
		if !db.tryLockCommit() {
			return
		}
		last := db.commit.lastSeq
		if isLast && last != seq {
			db.commit.Unlock()
			continue
		}
		for _, w := range watched {
			w.since = last
		}
		next.until = last + spanLifetimeWrites
		g.list.Store(next) // all later commits see the new list
		db.commit.Unlock()
		return
	}
}

// with returns the list after a reader at seq has found no live key from lower to upper. If isLast
// is set, there was no commit after seq, and the whole range becomes empty. Otherwise only the
// parts that were already watched at seq do. The other parts are returned in watched, and the
// caller must set their since field.
func (l *spanList) with(lower, upper []byte, seq sstable.Seq, isLast bool, met int) (
	next *spanList, watched []*span,
) {
	if l == nil {
		l = new(spanList)
	}
	next = &spanList{spans: make([]*span, 0, len(l.spans)+2)}
	worth := min(met, maxSpanCredit)
	watch := func(upTo []byte) {
		if !rangedel.Before(lower, upTo) {
			return
		}
		w := &span{lower: lower, upper: upTo, since: sstable.SeqMax, credit: &worth}
		if isLast {
			w.since, w.empty = seq, true
		} else {
			watched = append(watched, w)
		}
		next.add(w)
		lower = upTo
	}
	i, _ := l.find(lower)
	next.spans = append(next.spans, l.spans[:i]...)
	for ; i < len(l.spans) && rangedel.Before(l.spans[i].lower, upper); i++ {
		g := l.spans[i]
		watch(g.lower)
		if !g.empty && g.since <= seq {
			part := *g
			part.lower, part.empty, part.since = lower, true, seq
			if rangedel.Before(upper, g.upper) {
				part.upper = upper
			}
			g = &part
		}
		next.add(g)
		lower = g.upper
	}
	watch(upper)
	if i < len(l.spans) {
		next.add(l.spans[i])
		next.spans = append(next.spans, l.spans[i+1:]...)
	}
	for len(next.spans) > maxSpans {
		oldest := slices.MinFunc(next.spans, func(a, b *span) int {
			return cmp.Compare(a.since, b.since)
		})
		next.spans = slices.DeleteFunc(next.spans, func(g *span) bool { return g == oldest })
	}
	return next, watched
}

// add appends g, merging it with the last span if both are empty and they are adjacent.
func (l *spanList) add(g *span) {
	if n := len(l.spans); n > 0 {
		last := l.spans[n-1]
		if last.empty && g.empty && bytes.Equal(last.upper, g.lower) && last.upper != nil {
			if last.credit != g.credit {
				*last.credit = min(*last.credit+*g.credit, maxSpanCredit)
			}
			l.spans[n-1] = &span{lower: last.lower, upper: g.upper, since: max(last.since, g.since),
				empty: true, credit: last.credit}
			return
		}
	}
	l.spans = append(l.spans, g)
}
