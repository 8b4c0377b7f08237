package replica

import (
	"bytes"
	"slices"

	"kvd/replication/internal/feed"
)

// This file has the parts of a Journal, a node's log of changed keys for the change feeds, that
// exist only in memory: its latest entries, and the watchers that wait for new ones. Each entry has
// a position, its number in the journal. See journal.go for the terms run, jump and marker.
// Journal.mu guards both types.

// maxTailBytes limits the finished entries that a journal keeps in memory. A watcher that keeps up
// reads only those, because an iterator would make the engine sort its memtable.
const maxTailBytes = 1 << 20

// journalTail holds the latest entries of a journal in memory, and assigns their positions.
//
// An entry is pending from the time it gets its position until its write finishes, and writes
// finish in any order. A watcher that passed a pending entry would never see it, so watchers read
// only up to head. In order of position:
//
//	only in the store ... start | finished ... head | first pending entry ... last()
type journalTail struct {
	start uint64 // the position before the first entry
	head  uint64 // the writes of all entries up to this position have finished
	// stored is the last position of this run that Open would find after a sync, or 0. It is below
	// head if the latest writes have failed. A restart would put the position of a failed write
	// inside a jump, and a watcher at that position would look like evidence of a reverted disk.
	// The pages that watchers read therefore end at stored.
	stored  uint64
	entries []tailEntry
	bytes   int // of the entries up to head
	memory  Arena
}

type tailEntry struct {
	value     []byte // an encoded feed.Entry; nil if its write has failed
	isPending bool
}

const tailEntryBytes = 32 // the size of a tailEntry

// last returns the last position that has been assigned.
func (t *journalTail) last() uint64 { return t.start + uint64(len(t.entries)) }

func (t *journalTail) at(position uint64) *tailEntry { return &t.entries[position-t.start-1] }

// add assigns the next position to e, and returns the encoding of e.
func (t *journalTail) add(e *feed.Entry) []byte {
	var buf [128]byte
	value := t.memory.Copy(e.AppendTo(buf[:0]))
	t.entries = append(t.entries, tailEntry{value: value, isPending: true})
	return value
}

// skip uses up one position without an entry; see Journal.Configure.
func (t *journalTail) skip(notify func(value []byte)) {
	t.entries = append(t.entries, tailEntry{})
	t.finish(Staged{}, false, notify) // nothing is staged, so this only advances the head
}

// finish ends the write of staged entries. It passes the entries that watchers can now read to
// notify.
func (t *journalTail) finish(s Staged, isVisible bool, notify func(value []byte)) {
	for i := range uint64(s.count) {
		e := t.at(s.first + i)
		e.isPending = false
		if !isVisible {
			e.value = nil
		}
	}

	// Advance the head up to the first entry that is still pending.
	for t.head < t.last() && !t.at(t.head+1).isPending {
		t.head++
		value := t.at(t.head).value
		t.bytes += tailEntryBytes + len(value)
		if value != nil {
			t.stored = max(t.stored, t.head)
			notify(value)
		}
	}

	// Evict the oldest entries. Watchers can still read them from the store.
	for t.bytes > maxTailBytes {
		t.bytes -= tailEntryBytes + len(t.entries[0].value)
		t.entries[0] = tailEntry{}
		t.entries = t.entries[1:]
		t.start++
	}
}

// lacks reports whether some entries after a position are only in the store.
func (t *journalTail) lacks(after uint64) bool { return after < min(t.start, t.stored) }

// each calls fn with the entries after a position in the tail, up to head, until fn returns false.
// The entries remain valid.
func (t *journalTail) each(after uint64, fn func(*feed.Entry) bool) {
	var e feed.Entry
	for position := max(after, t.start) + 1; position <= t.head; position++ {
		if value := t.at(position).value; value != nil {
			e, _ = feed.DecodeEntry(value) // add has encoded it
			e.Position = position
			if !fn(&e) {
				return
			}
		}
	}
}

// concerns reports whether a watcher of prefix needs an entry.
func concerns(e *feed.Entry, prefix []byte) bool {
	return e.IsMarker() || bytes.HasPrefix(e.Key, prefix)
}

// maxWaitPrefixBytes limits the memory of a waiter. One with a longer prefix also wakes for some
// other keys.
const maxWaitPrefixBytes = 256

// journalWaiters are the requests that wait for entries, by the key prefix that they watch. An
// entry finds its waiters by looking up its key, cut to each prefix length in use. Its cost
// therefore grows with the number of different lengths, and not with the number of waiters.
type journalWaiters struct {
	byPrefix map[string][]*journalWaiter
	lengths  []int // of the keys of byPrefix, ascending, and perhaps of former keys
}

type journalWaiter struct {
	prefix string
	wake   func()
}

func (ws *journalWaiters) add(prefix []byte, wake func()) *journalWaiter {
	w := &journalWaiter{string(prefix[:min(len(prefix), maxWaitPrefixBytes)]), wake}
	if len(ws.byPrefix) == 0 {
		*ws = journalWaiters{byPrefix: make(map[string][]*journalWaiter)}
	}
	ws.byPrefix[w.prefix] = append(ws.byPrefix[w.prefix], w)
	if i, found := slices.BinarySearch(ws.lengths, len(w.prefix)); !found {
		ws.lengths = slices.Insert(ws.lengths, i, len(w.prefix))
	}
	return w
}

// remove removes a waiter, unless it has been woken.
func (ws *journalWaiters) remove(w *journalWaiter) {
	rest := slices.DeleteFunc(ws.byPrefix[w.prefix], func(o *journalWaiter) bool { return o == w })
	if len(rest) == 0 {
		delete(ws.byPrefix, w.prefix)
	} else {
		ws.byPrefix[w.prefix] = rest
	}
}

// notify wakes and removes the waiters that an encoded entry concerns.
func (ws *journalWaiters) notify(value []byte) {
	if len(ws.byPrefix) == 0 {
		return
	}

	e, _ := feed.DecodeEntry(value) // journalTail.add has encoded it
	if e.IsMarker() {
		ws.wakeAll()
		return
	}

	for _, n := range ws.lengths {
		if n > len(e.Key) {
			return
		}
		for _, w := range ws.byPrefix[string(e.Key[:n])] {
			w.wake()
			delete(ws.byPrefix, w.prefix)
		}
	}
}

// wakeAll wakes and removes all waiters, in no particular order.
func (ws *journalWaiters) wakeAll() {
	for _, all := range ws.byPrefix {
		for _, w := range all {
			w.wake()
		}
	}
	clear(ws.byPrefix)
}
