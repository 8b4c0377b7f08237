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

// holes are ranges of keys in which scans have met nothing but deletions: later ones seek past
// them. Without them a consumer that takes the first pair of a queue again and again steps over all
// that were taken before, and n pairs cost n*n steps.
//
// Every commit cuts what it puts out of the holes before it becomes visible. So in a list of holes
// that was taken after a reader's sequence number there is nothing that the reader sees, but for
// holes that are newer than it. What a scan cannot know is what was committed while it was under
// way. Hence a hole is only watched at first: commits are cut out of it. It is empty when a later
// scan has passed over it too, or at once if nobody has committed meanwhile.
type holes struct {
	list atomic.Pointer[holeList] // nil while there are none
	mu   sync.Mutex               // of whoever changes the list
}

// holeList is immutable.
type holeList struct {
	holes []*hole     // in the order of keys, disjoint
	until sstable.Seq // commits behind that forget all of them
}

type hole struct {
	lower, upper []byte      // nil upper: open
	since        sstable.Seq // everything put after that was cut out of it
	empty        bool        // nothing in it is visible to readers from since on
	worth        *int        // deletions met in it and its former parts, less what cutting has cost
}

const (
	holeLook  = 16   // a scan looks for a hole after each so many deletions
	holeLeast = 32   // deletions that make a hole
	holeMerge = 1024 // deletions that are worth merging away at once
	holesScan = 8    // one scan reports so many at most: to who goes on, they do not matter

	holesMax    = 1 << 10 // commits search them
	holesCopied = 64      // while a scan steps over a deletion
	holeWorth   = 1 << 20 // at most
	holeCommits = 4 << 20 // writes without a new hole that have all forgotten
)

// find returns the first hole that ends behind key, and whether key is in it.
func (l *holeList) find(key []byte) (i int, in bool) {
	lo, hi := 0, len(l.holes)
	for lo < hi {
		mid := int(uint(lo+hi) / 2)
		if rangedel.Before(key, l.holes[mid].upper) {
			hi = mid
		} else {
			lo = mid + 1
		}
	}
	return lo, lo < len(l.holes) && bytes.Compare(l.holes[lo].lower, key) <= 0
}

// over returns the hole around key that a reader at seq may pass over, nil if there is none.
func (l *holeList) over(key []byte, seq sstable.Seq) *hole {
	if l != nil {
		if i, in := l.find(key); in && l.holes[i].empty && l.holes[i].since <= seq {
			return l.holes[i]
		}
	}
	return nil
}

// put cuts what a record puts out of the holes. Its writes, of which last is the last, have their
// sequence numbers and are not visible yet.
func (g *holes) put(record []byte, last sstable.Seq) {
	if l := g.list.Load(); l != nil {
		g.cutAll(l, record, last)
	}
}

func (g *holes) cutAll(l *holeList, record []byte, last sstable.Seq) {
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
func (g *holes) cut(key []byte) {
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
	old, others := l.holes[i], len(l.holes)-1
	next := append(make([]*hole, 0, len(l.holes)+1), l.holes[:i]...)
	if *old.worth -= 1 + len(l.holes)/holesCopied; *old.worth > 0 {
		behind := append(bytes.Clone(key), 0)
		left, right := *old, *old
		left.upper, right.lower = behind[:len(key)], behind
		for _, part := range []*hole{&left, &right} {
			if rangedel.Before(part.lower, part.upper) && others < holesMax {
				next, others = append(next, part), others+1
			}
		}
	}
	next = append(next, l.holes[i+1:]...)
	g.list.Store(&holeList{next, l.until})
}

// foundHole takes note that a reader at seq has met nothing but deletions from lower to upper, so
// many that no hole had spared it. It waits for nobody: there will be another scan.
func (db *DB) foundHole(lower, upper []byte, seq sstable.Seq, met int) {
	if met >= holeMerge {
		db.compactor.wantMerge(lower, upper)
	}
	g := &db.holes
	if l := g.list.Load(); l != nil {
		i, in := l.find(lower)
		if in && !rangedel.Before(l.holes[i].upper, upper) &&
			(l.holes[i].empty || l.holes[i].since > seq) {
			return
		}
		// Where there are more queues than holes, most had better keep theirs.
		if !in && len(l.holes) >= holesMax && rand.Uint32N(16) != 0 {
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
		next.until = last + holeCommits
		g.list.Store(next) // who commits after this looks at it
		db.commit.Unlock()
		return
	}
}

// with returns the list after a reader at seq has found nothing from lower to upper. If isLast all
// of that is empty. Else only what was watched since before is, and the rest is to be watched from
// now on: nobody knows of it.
func (l *holeList) with(lower, upper []byte, seq sstable.Seq, isLast bool, met int) (
	next *holeList, watched []*hole,
) {
	if l == nil {
		l = new(holeList)
	}
	next = &holeList{holes: make([]*hole, 0, len(l.holes)+2)}
	worth := min(met, holeWorth)
	watch := func(upTo []byte) {
		if !rangedel.Before(lower, upTo) {
			return
		}
		w := &hole{lower: lower, upper: upTo, since: sstable.SeqMax, worth: &worth}
		if isLast {
			w.since, w.empty = seq, true
		} else {
			watched = append(watched, w)
		}
		next.add(w)
		lower = upTo
	}
	i, _ := l.find(lower)
	next.holes = append(next.holes, l.holes[:i]...)
	for ; i < len(l.holes) && rangedel.Before(l.holes[i].lower, upper); i++ {
		g := l.holes[i]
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
	if i < len(l.holes) {
		next.add(l.holes[i])
		next.holes = append(next.holes, l.holes[i+1:]...)
	}
	for len(next.holes) > holesMax {
		oldest := slices.MinFunc(next.holes, func(a, b *hole) int {
			return cmp.Compare(a.since, b.since)
		})
		next.holes = slices.DeleteFunc(next.holes, func(g *hole) bool { return g == oldest })
	}
	return next, watched
}

// add appends a hole, joined with the last one if they are as good as one.
func (l *holeList) add(g *hole) {
	if n := len(l.holes); n > 0 {
		last := l.holes[n-1]
		if last.empty && g.empty && bytes.Equal(last.upper, g.lower) && last.upper != nil {
			if last.worth != g.worth {
				*last.worth = min(*last.worth+*g.worth, holeWorth)
			}
			l.holes[n-1] = &hole{lower: last.lower, upper: g.upper, since: max(last.since, g.since),
				empty: true, worth: last.worth}
			return
		}
	}
	l.holes = append(l.holes, g)
}
