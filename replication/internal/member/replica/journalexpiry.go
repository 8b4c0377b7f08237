package replica

import (
	"cmp"
	"math"
	"slices"
	"sync"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/feed"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file tells the watchers of the change feed when a value expires; see journal.go for its
// terms.
//
// A value expires without a write, and is purged minutes later. The journal therefore keeps a timer
// for each value that expires soon, and then adds an entry, which makes the watchers read the key.
// Timers come from writes and from the expiry index (see expiry.go). The purge has an entry too, so
// a missing timer only delays the event. A step is one call of [Journal.RecordExpiries], which
// checks the timers once per second.
//
// An entry must never come early: a watcher would drop the value, and the watcher's read would
// delete a linearizable one. The wall clock may be ahead, so it alone fires no timer. A timer also
// needs one of two proofs:
//
//   - The TTL of a write has elapsed on the monotonic clock. This is the timer's deadline.
//   - The expiry time precedes the lower bound, a time that has certainly passed. The bound is the
//     time up to which values may be purged, or the time of the last entry before the node's start.
//     It advances with the monotonic clock.
//
// All times in this file are in milliseconds.
const (
	// The expiry index groups values by minute. Each minute is read indexLead before it begins.
	indexLead = 15_000
	// timerHorizon is the longest TTL for which a write sets a timer. Values with a longer TTL get
	// theirs from the index. The two ranges overlap, because the reader of the index misses the
	// writes that are in progress.
	timerHorizon = MinuteMillis + 2*indexLead
	// While the lower bound lags behind the wall clock by more than maxBoundLag, the timers from
	// the index fire late. Writes then set timers for TTLs of up to untrustedHorizon, which covers
	// the time that a clock takes to become trusted for purges; see clockskew.go in package env.
	maxBoundLag, untrustedHorizon = 2000, timerHorizon + 10*MinuteMillis

	maxTimerBytes, timerOverheadBytes = 8 << 20, 96
	maxTimersPerStep                  = 512
)

// ExpiryClock is a reading of the clocks of a node.
type ExpiryClock struct {
	Uptime int64 // the monotonic time since the start of the node
	Now    int64 // the time by which reads judge expiry
	Passed int64 // the time up to which values may be purged, or 0
	Skew   int64 // how far the coordinator of a read may be behind Now
}

// NextSecond returns the time until further timers can be due.
func (c ExpiryClock) NextSecond() time.Duration {
	return time.Duration(1000-c.Now%1000) * time.Millisecond
}

// timerID identifies a timer by a key and the index of one of its siblings. A write that only
// extends a TTL, as the renewal of a lease does, thus replaces the timer instead of adding one.
type timerID struct {
	key     string
	sibling int
}

type expiryTimer struct {
	timerID
	expires  int64 // rounded up to a second
	deadline int64 // as an uptime
}

// timerTime returns expiryTimer.expires for a value, or 0 if it needs no timer.
func timerTime(s *version.Sibling) int64 {
	if s.Emptied { // the value has expired and has been purged already
		return 0
	}
	return int64(s.Expires+999) / 1000 * 1000
}

// These are special deadlines of a timer.
const (
	unscheduled = 0             // a write has set it since the last step
	noDeadline  = math.MaxInt64 // the age of its value is unknown, so it awaits the lower bound
)

// expiryTimers is a set of timers of limited size. It is safe for concurrent use.
type expiryTimers struct {
	mu      sync.Mutex
	byID    map[timerID]expiryTimer
	bytes   int
	horizon int64 // later expiry times get no timer; 0 before the first step
}

// add sets or replaces a timer. It drops a new one if the set is full, which only delays the event
// until the value is purged.
func (ts *expiryTimers) add(t expiryTimer) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	old, exists := ts.byID[t.timerID]
	switch {
	case ts.horizon != 0 && t.expires > ts.horizon, t.expires == old.expires:
		// The index will provide the timer later, or the timer is set already.
	case t.deadline == noDeadline && t.expires < old.expires:
		// A write has replaced the value since the index was read.
	case exists:
		ts.byID[t.timerID] = t
	case ts.bytes < maxTimerBytes:
		if ts.byID == nil {
			ts.byID = make(map[timerID]expiryTimer)
		}
		ts.byID[t.timerID] = t
		ts.bytes += len(t.key) + timerOverheadBytes
	}
}

func (ts *expiryTimers) clear() {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	ts.byID = nil
	ts.bytes = 0
	ts.horizon = 0
}

// takeDue removes and returns the timers that are due, and gives new timers their deadlines. bound
// is the lower bound of the true time.
func (ts *expiryTimers) takeDue(c ExpiryClock, bound int64) (due []expiryTimer) {
	ts.mu.Lock()
	defer ts.mu.Unlock()

	ts.horizon = c.Now + timerHorizon
	if c.Now-bound > maxBoundLag {
		ts.horizon = c.Now + untrustedHorizon
	}

	for id, t := range ts.byID {
		// The watcher's read must find the value expired even if its coordinator's clock is behind.
		at := t.expires + c.Skew
		isDue := at <= bound || (at <= c.Now && t.deadline <= c.Uptime)
		if isDue {
			due = append(due, t)
		}
		if isDue || t.expires > ts.horizon {
			delete(ts.byID, id)
			ts.bytes -= len(t.key) + timerOverheadBytes
		} else if t.deadline == unscheduled {
			t.deadline = c.Uptime + t.expires - c.Now
			ts.byID[id] = t
		}
	}

	return due
}

// NoteWritten sets the timers for an object that has been written. A write that has failed must
// leave the timers of the stored value in place.
func (j *Journal) NoteWritten(key []byte, o *version.Object) { j.setTimers(key, o, unscheduled) }

// setTimers sets a timer for each value of o that expires. deadline is unscheduled or noDeadline.
// Idempotency records get no timer; they are internal keys, which scans omit too.
func (j *Journal) setTimers(key []byte, o *version.Object, deadline int64) {
	if !j.Covers(key) {
		return
	}
	for i := range o.Siblings {
		if expires := timerTime(&o.Siblings[i]); expires != 0 && !ring.IsIdempotencyRecord(key) {
			j.timers.add(expiryTimer{timerID{string(key), i}, expires, deadline})
		}
	}
}

// expiryProgress is the state of Journal.RecordExpiries.
type expiryProgress struct {
	// startedAfter plus the uptime is the lower bound of the true time.
	startedAfter int64
	nextMinute   uint32        // the first one of the index that no cursor has covered
	index        *ExpiryCursor // nil unless the index is being read
	due          []expiryTimer
	checkedAt    int64 // the second in which the timers were last checked
}

// lowerBound returns a time that has passed even if the wall clock is wrong.
func (p *expiryProgress) lowerBound(c ExpiryClock) int64 {
	if p.startedAfter == unknownStart {
		p.startedAfter = cmp.Or(c.Passed, c.Now) - c.Uptime
	}
	bound := min(c.Now, max(c.Passed, p.startedAfter+c.Uptime))
	p.startedAfter = bound - c.Uptime
	return bound
}

// unknownStart is the value of expiryProgress.startedAfter if the node has started without a feed,
// and thus without a last entry. The lower bound then starts from ExpiryClock.Passed or, failing
// that, from the wall clock. The first scan of each watcher reads all keys by that clock anyway.
const unknownStart = math.MinInt64

// RecordExpiries adds entries for some of the values that have expired, or reads a part of the
// expiry index. The caller repeats it at once if hasMore is set, and otherwise after c.NextSecond.
// read returns the object of a key, which is empty if the local disk cannot provide it.
func (j *Journal) RecordExpiries(c ExpiryClock, read func(key []byte) version.Object) (
	hasMore bool, err error) {
	j.maintenanceMu.Lock()
	defer j.maintenanceMu.Unlock()

	p := &j.expiry
	bound := p.lowerBound(c)
	if len(p.due) == 0 && p.checkedAt != c.Now/1000 {
		p.checkedAt = c.Now / 1000
		p.due = j.timers.takeDue(c, bound)
		slices.SortFunc(p.due, func(a, b expiryTimer) int {
			return cmp.Or(cmp.Compare(a.key, b.key), cmp.Compare(a.expires, b.expires))
		})
	}

	if len(p.due) > 0 {
		err = j.recordDue(c.Now, read)
		return err == nil, err
	}
	return j.readExpiryIndex(bound, read)
}

// recordDue adds the entries for some due timers, unless their values have been replaced.
func (j *Journal) recordDue(now int64, read func(key []byte) version.Object) error {
	p := &j.expiry
	n := min(len(p.due), maxTimersPerStep)
	var entries []feed.Entry
	for _, t := range p.due[:n] {
		matches := func(s version.Sibling) bool { return timerTime(&s) == t.expires }
		if key := []byte(t.key); slices.ContainsFunc(read(key).Siblings, matches) {
			entries = append(entries, feed.NewChange(now, key, nil, nil)) // names only the key
		}
	}
	if err := j.mark(entries...); err != nil {
		return err
	}
	p.due = p.due[n:]
	return nil
}

// readExpiryIndex sets timers for some of the stored values that expire soon after bound.
func (j *Journal) readExpiryIndex(bound int64, read func(key []byte) version.Object) (
	hasMore bool, err error) {
	p := &j.expiry
	if p.index == nil {
		first, last := p.nextMinute, ExpiryMinute(uint64(max(bound, 0)+indexLead))
		p.nextMinute = last + 1 // it decreases if the clock is set back
		if first > last {
			return false, nil
		}
		p.index = &ExpiryCursor{Until: int64(last) * MinuteMillis, next: ExpiryKey(first, 0, nil)}
	}

	entries, err := p.index.NextEntries(j.store, maxTimersPerStep, func() {}) // never yields
	for _, entry := range entries {
		if key := entry[ExpiryHeadBytes:]; j.Covers(key) {
			j.setTimers(key, new(read(key)), noDeadline)
		}
	}

	if p.index.IsDone() || isJournalCorrupt(err) {
		p.index = nil
	}
	return err == nil && p.index != nil, err
}

// GetLocal is Store.Get, except that it fails instead of waiting for an object store.
func GetLocal(store Store, name []byte) ([]byte, error) {
	engine, isEngine := store.(EngineStore)
	if !isEngine {
		return store.Get(nil, name)
	}
	data, isLocal, err := engine.DB.Hooks().GetHere(nil, name)
	if !isLocal {
		return nil, lsm.ErrTierAway
	}
	return data, err
}
