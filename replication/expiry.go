package replication

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// What has expired is invisible at once, because whoever coordinates a read looks at his clock.
// Its bytes are given back a little later, when the clocks of all members have passed that moment
// (clocks.go): each replica empties what it has. An object of which nothing else is left is deleted
// then, and forgotten as all deleted objects are (collect.go).
//
// Replicas find what has expired in an index by minute. An object has one entry in it, for the
// first of its values that ends; it is written and removed in one batch with the object. So what
// does not expire, or not yet, costs nothing.
//
//	'x' minute u32, partition u16, key   nothing
//
// Numbers are big endian. The minute counts from 1970 and is the first that begins when the value
// has ended. Key "k" of partition 5, which ends one second after 1970 began:
//
//	78 00000001 0005 6b
const (
	expiryPrefix    = 'x'
	expiryHeadBytes = 7
	minuteMillis    = 60_000

	dueMost, dueBytes = 128 << 10, 4 << 20 // of the index at once
)

const (
	emptyMost  = 128                   // entries of one turn
	emptyRest  = 5                     // times as long as a turn took
	emptyTurn  = 50 * time.Millisecond // that counts of a turn, at most
	emptyEvery = 5 * time.Second       // between two looks at the clock when all is done
	emptyVotes = time.Second           // that a turn waits for the votes of the one before
	// emptyLate is how long emptying takes its time. Then it rests as long as it works.
	emptyLate = time.Minute
)

// expiryMinute is where the index has a moment; 0 for never.
func expiryMinute(millis uint64) uint32 {
	if millis == 0 {
		return 0
	}
	return uint32((millis-1)/minuteMillis + 1)
}

func expiryKey(minute uint32, part ring.Partition, key []byte) []byte {
	k := append(make([]byte, 0, expiryHeadBytes+len(key)), expiryPrefix)
	k = binary.BigEndian.AppendUint32(k, minute)
	k = binary.BigEndian.AppendUint16(k, uint16(part))
	return append(k, key...)
}

// indexExpiry puts into b what a change of an object means for the index.
func indexExpiry(b *lsm.Batch, part ring.Partition, key []byte, old, next *version.Object) {
	was, is := expiryMinute(old.NextExpiry()), expiryMinute(next.NextExpiry())
	if was == is {
		return
	}
	if was > 0 {
		b.Delete(expiryKey(was, part, key))
	}
	if is > 0 {
		b.Put(expiryKey(is, part, key), nil)
	}
}

// due is what has ended by a time of day, and what of it is in hand. Much of the index is read at
// once: for each look the engine sorts its memtable, and for many it keeps that in order, which all
// writes pay for.
type due struct {
	until   int64    // ms since 1970
	entries [][]byte // of the index
	next    []byte   // where the index goes on; nil: nowhere
	byKey   bool     // the objects are in the order of their keys, not of partitions
	isAway  bool     // an object store is: it was asked, and is not again
}

func dueBy(until int64, byKey bool) *due {
	return &due{until: until, next: []byte{expiryPrefix}, byKey: byKey}
}

func (d *due) isDone() bool { return len(d.entries) == 0 && d.next == nil }

// take returns the next entries, at most so many, in the order of their objects.
func (d *due) take(store Store, most int) ([][]byte, error) {
	if len(d.entries) == 0 && d.next != nil {
		if err := d.read(store); err != nil {
			return nil, err
		}
	}
	n := min(most, len(d.entries))
	taken := d.entries[:n]
	d.entries = d.entries[n:]
	return taken, nil
}

func (d *due) read(store Store) error {
	it := store.Iter(d.next, expiryKey(uint32(max(d.until, 0)/minuteMillis)+1, 0, nil))
	var entries [][]byte
	var next []byte
	var mem arena
	for bytes := 0; it.Next(); {
		k := it.Key()
		if len(entries) == dueMost || bytes >= dueBytes {
			next = append(next, k...)
			break
		}
		if bytes += len(k); len(k) > expiryHeadBytes {
			entries = append(entries, mem.copy(k))
		}
	}
	err := it.Close()
	if n := len(entries); err != nil && n > 0 { // first what comes before the damage
		next, err = append(bytes.Clone(entries[n-1]), 0), nil
	}
	if err != nil {
		return err
	}
	if d.byKey { // else a block of a table is read for each object
		slices.SortFunc(entries, func(a, b []byte) int {
			return bytes.Compare(a[expiryHeadBytes:], b[expiryHeadBytes:])
		})
	}
	d.entries, d.next = entries, next
	return nil
}

// fetch has an object at hand, and reports false if it is in an object store that is away. Then the
// next walk comes to it: others do not wait for that.
func (d *due) fetch(store Store, name []byte) bool {
	isHere := false
	if engine, ok := store.(EngineStore); ok {
		_, isHere, _ = engine.DB.GetHere(nil, name)
	} else {
		_, isHere, _ = store.TryGet(nil, name)
	}
	if !isHere && !d.isAway {
		_, err := store.Get(nil, name)
		d.isAway = errors.Is(err, lsm.ErrTierAway)
		return !d.isAway
	}
	return isHere
}

// emptyPause is how long a node rests after a turn. Where others need the processors or the disk a
// turn takes longer, and so does the rest. Late is how long ago all of it was due.
func emptyPause(took, late time.Duration) time.Duration {
	took = min(took, emptyTurn) // else it waited for a lock, or for an object store
	if late < emptyLate {
		took *= emptyRest
	}
	return max(took, time.Millisecond)
}

// emptying is how far this node is with what has expired.
type emptying struct {
	next  time.Duration
	began time.Duration // the turn under way
	busy  bool
	due   *due    // nil: all is done
	done  int64   // up to this minute
	votes []entry // keys of the last turn that their owners vote on
}

func (c *Core) nextEmpty() time.Duration {
	if c.level() < ring.Expiry || c.emptying.busy {
		return never
	}
	return c.emptying.next
}

func (c *Core) tickEmpty() {
	e := &c.emptying
	if c.now.Since < c.nextEmpty() {
		return
	}
	if c.now.Since < e.began+emptyVotes { // requests would wait behind all the others
		e.votes = slices.DeleteFunc(e.votes, func(v entry) bool {
			return !c.isEnding(v.part, v.key)
		})
		if len(e.votes) > 0 {
			e.next = c.now.Since + emptyTurn
			return
		}
	}
	e.next = c.now.Since + emptyEvery
	until := c.passed()
	if e.due != nil && until < e.due.until { // a clock was set back
		e.due = nil
	}
	if e.due == nil {
		if until == 0 || until/minuteMillis == e.done {
			return
		}
		e.due = dueBy(until, false)
	}
	e.busy, e.began = true, c.now.Since
	c.do(&Work{Kind: WorkEmpty, For: forExpiry, Due: e.due, Limit: emptyMost})
}

// emptied goes on with the next turn after a rest.
func (c *Core) emptied(w *Work) {
	e, now := &c.emptying, c.now.Since
	e.busy = false
	c.Counts.Expired += uint64(len(w.Result.Entries))
	e.votes = w.Result.Ended
	for _, v := range e.votes {
		c.endKey(v.part, v.key)
	}
	switch {
	case w.Result.Err != nil:
		e.due = nil // there may be room soon
	case e.due.isDone():
		e.due, e.done = nil, e.due.until/minuteMillis
	default:
		late := time.Duration(c.passed()-e.due.until) * time.Millisecond
		e.next = now + emptyPause(now-e.began, late)
	}
}

// empty takes away the bytes of some values that are due.
func (r *Replica) empty(w *Work) error {
	entries, err := w.Due.take(r.store, w.Limit)
	for err == nil && len(entries) > 0 {
		n, head := 1, entries[0][:expiryHeadBytes]
		for n < min(len(entries), lockedObjects) && bytes.HasPrefix(entries[n], head) {
			n++
		}
		err = r.emptySome(w, entries[:n])
		entries = entries[n:]
	}
	return err
}

// emptySome empties objects of one partition, which the index has under one minute. The digests of
// the objects, and so the trees, stay what they are.
func (r *Replica) emptySome(w *Work, entries [][]byte) error {
	head := entries[0][:expiryHeadBytes]
	minute, part := binary.BigEndian.Uint32(head[1:]), partitionOf(head[expiryHeadBytes-2:])
	if r.hasCold { // what cannot be had stays in the index
		entries = slices.DeleteFunc(entries, func(e []byte) bool {
			return !w.Due.fetch(r.store, dataKey(part, e[expiryHeadBytes:]))
		})
	}
	p := &r.parts[part]
	p.mu.Lock()
	defer p.mu.Unlock()
	var b lsm.Batch
	var emptied []entry
	var name, data, object []byte
	for _, indexed := range entries {
		e := entry{part: part, key: indexed[expiryHeadBytes:]}
		name = appendDataKey(name[:0], part, e.key)
		var err error
		data, err = r.store.Get(data[:0], name)
		old, _, err := decodeStored(data, err, part, e.key)
		if err != nil {
			continue // damage keeps no other value
		}
		isIndexed := expiryMinute(old.NextExpiry()) == minute
		if isIndexed && r.policy(e.key) == version.Linearizable {
			w.Result.Ended = append(w.Result.Ended, e) // its owners vote on that
			continue
		}
		if !isIndexed { // it was written again, or dropped
			b.Delete(indexed)
			continue
		}
		next := old.Emptied(w.Due.until)
		object = next.AppendTo(object[:0])
		b.Put(name, object)
		r.list(&b, part, e.key, &old, &next)
		emptied = append(emptied, e)
	}
	if b.Len() == 0 {
		return nil
	}
	err := r.store.Apply(&b)
	if err == nil {
		w.Result.Entries = append(w.Result.Entries, emptied...)
	}
	return err
}
