package replica

import (
	"bytes"
	"errors"
	"fmt"

	"kvd/replication/internal/feed"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file serves the journal, the list of changed keys (journal.go), to the watchers of the
// change feed. Each entry has a position, which increases. The tail is the latest entries, which
// are also in memory. Older entries are trimmed, up to the floor. A watcher that needs entries that
// the journal does not have has met a gap.
//
// A watcher asks for the entries after its position that concern its key prefix. The page comes
// from the tail if possible, and otherwise from the store. Its Head is the latest position that
// watchers may read, and its End is the position up to which it is complete. End is below Head only
// if the page is full.

// maxExamined limits the entries that one page reads from the store, whatever their keys.
const maxExamined = 64 << 10

// ErrJournalNotReady means that the journal has yet to be configured for a bucket.
var ErrJournalNotReady = fmt.Errorf("%w: the change journal is not ready", wire.ErrOverloaded)

// PageRequest describes the page of a journal that a watcher needs.
type PageRequest struct {
	feed.Request
	Prefix []byte
	// MaxEntries and MaxBytes limit the entries of the page, and separately its listed keys. A page
	// may exceed MaxBytes if it has only one entry.
	MaxEntries, MaxBytes int
}

// PageList is a list of entries within the limits of a PageRequest.
type PageList struct {
	Entries []feed.Entry
	bytes   int
}

// Add adds e, or returns false if the list is full.
func (l *PageList) Add(r *PageRequest, e *feed.Entry) bool {
	l.bytes += e.MaxBytes()
	if len(l.Entries) == r.MaxEntries || (l.bytes > r.MaxBytes && len(l.Entries) > 0) {
		return false
	}
	l.Entries = append(l.Entries, *e)
	return true
}

// beginPageLocked returns a page without entries, and the watcher's position. The page reports a
// gap if that position precedes the complete part of the journal. If the journal does not know the
// position, its disk has returned to an earlier state, and the page reports a revert; see
// journaljumps.go.
func (j *Journal) beginPageLocked(r *PageRequest) (p feed.Page, after uint64, err error) {
	since, isRecorded := j.state.since[string(ring.BucketOf(r.Prefix))]
	if !j.isServing || !isRecorded {
		return p, 0, ErrJournalNotReady
	}

	after, _ = r.After(j.state.disk)
	p.Disk = j.state.disk
	// A watcher must pass neither a pending write nor a position that a restart would not find; see
	// journalTail.
	p.Head = min(j.tail.stored, j.tail.head)
	p.End = p.Head
	p.IsGap = after < max(since, j.state.floor)
	if after > p.Head || j.jumps.contain(after) {
		p.SetReverted()
	}
	return p, after, nil
}

// TryPage is Page, except that done is false if it would have to wait or read from the store.
func (j *Journal) TryPage(r *PageRequest) (p feed.Page, done bool, err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	p, after, err := j.beginPageLocked(r)
	if err != nil {
		return p, true, err
	}
	hasPendingWrites := j.tail.head < j.tail.last()
	if hasPendingWrites || (!p.IsGap && j.tail.lacks(after)) {
		return p, false, nil
	}
	if !p.IsGap {
		j.fillFromTailLocked(&p, r, after)
	}
	return p, true, nil
}

// IsBehind reports whether the page for a request is no longer in memory.
func (j *Journal) IsBehind(r *PageRequest) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	after, _ := r.After(j.state.disk)
	return j.tail.lacks(after)
}

// Page returns the entries that follow the watcher's position. The head of the page includes every
// write that has finished before the call. The store must be synced before the page is sent.
func (j *Journal) Page(r *PageRequest) (feed.Page, error) {
	// A finished write can have a later position than a pending one, which holds back the head.
	j.mu.Lock()
	for last := j.tail.last(); j.tail.head < last; {
		j.finished.Wait()
	}

	p, after, err := j.beginPageLocked(r)
	isInTail := !j.tail.lacks(after)
	if err == nil && !p.IsGap && isInTail {
		j.fillFromTailLocked(&p, r, after)
	}
	j.mu.Unlock()
	if err != nil || p.IsGap || isInTail {
		return p, err
	}

	// The store is read without the lock, which every journaled write needs.
	err = j.fillFromStore(&p, r, after)

	j.mu.Lock()
	defer j.mu.Unlock()
	if isJournalCorrupt(err) || after < j.state.floor { // Trim may have run meanwhile
		return feed.Page{Source: p.Source, IsGap: true, End: p.Head, Head: p.Head}, nil
	}
	return p, err
}

// fillFromTailLocked adds the entries that follow the watcher's position to p, from memory.
func (j *Journal) fillFromTailLocked(p *feed.Page, r *PageRequest, after uint64) {
	var list PageList
	j.tail.each(after, func(e *feed.Entry) bool {
		if concerns(e, r.Prefix) && !list.Add(r, e) {
			p.End = e.Position - 1
			return false
		}
		return true
	})
	p.Entries = list.Entries
}

// fillFromStore is like fillFromTailLocked, but reads the store.
func (j *Journal) fillFromStore(p *feed.Page, r *PageRequest, after uint64) error {
	var list PageList
	it := j.store.Iter(entryKey(nil, after+1), entryKey(nil, p.Head+1))
	for examined := 0; it.Next(); examined++ {
		e, err := decodeJournalEntry(it.Key(), it.Value())
		if err != nil {
			return errors.Join(err, it.Close())
		}
		isFull := examined == maxExamined
		if !isFull && concerns(&e, r.Prefix) {
			// The entry aliases the iterator's memory, so one that is kept is decoded from a copy.
			e, _ = decodeJournalEntry(it.Key(), bytes.Clone(it.Value()))
			isFull = !list.Add(r, &e)
		}
		if isFull {
			p.End = e.Position - 1
			break
		}
	}
	p.Entries = list.Entries
	return it.Close()
}

// Await calls wake once, as soon as a page for the request may have something new. That may be
// before Await returns. wake must not block or use the journal. No call begins after cancel has
// returned.
func (j *Journal) Await(r *PageRequest, wake func()) (cancel func()) {
	j.mu.Lock()
	defer j.mu.Unlock()

	p, after, err := j.beginPageLocked(r)
	hasNews := err == nil && (p.IsGap || j.tail.lacks(after))
	if err == nil && !hasNews {
		j.tail.each(after, func(e *feed.Entry) bool {
			hasNews = concerns(e, r.Prefix)
			return !hasNews
		})
	}

	if hasNews {
		wake()
		return func() {}
	}

	w := j.waiters.add(r.Prefix, wake)
	return func() {
		j.mu.Lock()
		defer j.mu.Unlock()
		j.waiters.remove(w)
	}
}
