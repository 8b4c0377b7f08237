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

// tombstoneSpans are ranges of keys in which scans have met nothing but deletions: later ones seek
// past them. Without them a consumer that takes the first pair of a queue again and again steps
// over all that were taken before, and n pairs cost n*n steps.
//
// Every commit cuts what it puts out of the holes before it becomes visible. So in a list of holes
// that was taken after a reader's sequence number there is nothing that the reader sees, but for
// holes that are newer than it. What a scan cannot know is what was committed while it was under
// way. Hence a hole is only watched at first: commits are cut out of it. It is empty when a later
// scan has passed over it too, or at once if nobody has committed meanwhile.
type tombstoneSpans struct {
	list atomic.Pointer[spanList] // nil while there are none
	mu   sync.Mutex               // of whoever changes the list
}

// spanList is immutable.
type spanList struct {
	spans []*span     // in the order of keys, disjoint
	until sstable.Seq // commits behind that forget all of them
}

type span struct {
	lower, upper []byte      // nil upper: open
	since        sstable.Seq // everything put after that was cut out of it
	empty        bool        // nothing in it is visible to readers from since on
	credit       *int        // deletions met in it and its former parts, less what cutting has cost
}

const (
	spanCheckInterval     = 16   // a scan looks for a hole after each so many deletions
	minSpanTombstones     = 32   // deletions that make a hole
	compactSpanTombstones = 1024 // deletions that are worth merging away at once
	// One scan reports so many at most: to who goes on, they do not matter.
	maxSpansPerScan = 8

	maxSpans           = 1 << 10 // commits search them
	spansCopiedPerStep = 64      // while a scan steps over a deletion
	maxSpanCredit      = 1 << 20 // at most
	spanLifetimeWrites = 4 << 20 // writes without a new hole that have all forgotten
)

// find returns the first hole that ends behind key, and whether key is in it.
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

// over returns the hole around key that a reader at seq may pass over, nil if there is none.
func (l *spanList) over(key []byte, seq sstable.Seq) *span {
	if l != nil {
		if i, in := l.find(key); in && l.spans[i].empty && l.spans[i].since <= seq {
			return l.spans[i]
		}
	}
	return nil
}

// put cuts what a record puts out of the holes. Its writes, of which last is the last, have their
// sequence numbers and are not visible yet.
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

// cut leaves of the hole around key what is on either side of it, until cutting has cost as much as
// the hole is worth: where much is put that ends soon.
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

// recordSpan takes note that a reader at seq has met nothing but deletions from lower to upper, so
// many that no hole had spared it. It waits for nobody: there will be another scan.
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
		// Where there are more queues than holes, most had better keep theirs.
		if !in && len(l.spans) >= maxSpans && rand.Uint32N(16) != 0 {
			return
		}
	}
	if !rangedel.Before(lower, upper) || !g.mu.TryLock() {
		return
	}
	defer g.mu.Unlock()
	lower, upper = bytes.Clone(lower), bytes.Clone(upper)
	for isLast := true; ; isLast = false { // mostly nobody has committed since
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
		g.list.Store(next) // who commits after this looks at it
		db.commit.Unlock()
		return
	}
}

// with returns the list after a reader at seq has found nothing from lower to upper. If isLast all
// of that is empty. Else only what was watched since before is, and the rest is to be watched from
// now on: nobody knows of it.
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

// add appends a hole, joined with the last one if they are as good as one.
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
