package lsm

import (
	"errors"
	"sync"
	"time"
)

// EventKind says what an [Event] reports. Later versions may add kinds.
type EventKind string

// These events report something that has happened.
const (
	EventFlush      EventKind = "flush"      // a memtable was flushed
	EventCompaction EventKind = "compaction" // a compaction has finished, or has failed with Err
	// EventCorruption means that a read, a compaction or the scrub has found the corruption in Err.
	// Each of them may report the same file.
	EventCorruption EventKind = "corruption"
)

// These events report a condition twice: when it begins, and with Ended when it ends.
// EventWritesRejected is repeated if its cause changes to [ErrReadOnly], which never ends.
const (
	EventWriteStall     EventKind = "write stall"     // writes wait for a memtable; not throttling
	EventDiskStall      EventKind = "disk stall"      // a disk operation has taken 5 seconds
	EventDiskFull       EventKind = "disk full"       // new data is rejected with ErrDiskFull
	EventWritesRejected EventKind = "writes rejected" // all writes are rejected with Err
)

// Event is the argument of Options.OnEvent.
type Event struct {
	Kind     EventKind
	Time     time.Time
	Err      error         // the failure, or the cause of a condition that begins
	Ended    bool          // a condition has ended
	Duration time.Duration // of a flush, a compaction, or a condition that has ended

	// These fields describe a flush or a compaction.
	FromLevel, ToLevel      int
	BytesRead, BytesWritten uint64

	// Dropped is the number of events before this one that were discarded, because the callback
	// had fallen behind.
	Dropped int
}

// maxQueuedEvents is how far the callback may fall behind. Beyond it, the oldest events are
// discarded, because the newest ones describe the current state.
const maxQueuedEvents = 1024

var errWriteStall = errors.New("writes are waiting for a memtable to be flushed or freed")

// eventQueue delivers events in order, on a goroutine that exists only while there are any. Except
// for close, its methods never wait for the callback, so the caller may hold any lock of the DB.
type eventQueue struct {
	callback func(Event) // nil disables events
	delivery sync.WaitGroup

	mu           sync.Mutex
	queue        []Event
	current      map[EventKind]condition
	isDelivering bool
	isClosed     bool
}

// condition is a state that has been reported and has not ended.
type condition struct {
	since       time.Time
	isPermanent bool
}

// emit reports something that has happened.
func (q *eventQueue) emit(e Event) {
	if q.callback == nil {
		return
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.emitLocked(e)
}

func (q *eventQueue) emitLocked(e Event) {
	if q.isClosed {
		return
	}

	e.Time = time.Now()
	q.queue = append(q.queue, e)
	if len(q.queue) > maxQueuedEvents {
		q.queue[1].Dropped = q.queue[0].Dropped + 1
		q.queue = q.queue[1:]
	}

	if !q.isDelivering {
		q.isDelivering = true
		q.delivery.Go(q.deliver)
	}
}

// observe reports a condition if it has begun or ended. cause returns nil unless the condition
// holds. It is called under q.mu, so that concurrent callers cannot report an outdated state.
func (q *eventQueue) observe(kind EventKind, cause func() error) {
	if q.callback == nil {
		return
	}

	q.mu.Lock()
	defer q.mu.Unlock()

	was, isCurrent := q.current[kind]
	err := cause()
	isPermanent := errors.Is(err, ErrReadOnly)
	switch {
	case errors.Is(err, ErrClosed):
	// Close neither begins nor ends a condition.
	case err != nil && !isCurrent, isPermanent && !was.isPermanent:
		q.current[kind] = condition{time.Now(), isPermanent}
		q.emitLocked(Event{Kind: kind, Err: err})
	case err == nil && isCurrent:
		delete(q.current, kind)
		q.emitLocked(Event{Kind: kind, Ended: true, Duration: time.Since(was.since)})
	}
}

func (q *eventQueue) deliver() {
	q.mu.Lock()
	for len(q.queue) > 0 {
		e := q.queue[0]
		q.queue = q.queue[1:]
		q.mu.Unlock()
		q.callback(e)
		q.mu.Lock()
	}
	q.isDelivering = false
	q.mu.Unlock()
}

// close waits until the queued events are delivered. Later events are ignored.
func (q *eventQueue) close() {
	q.mu.Lock()
	q.isClosed = true
	q.mu.Unlock()
	q.delivery.Wait()
}

// observeRejections reports changes in which writes the database accepts.
func (db *DB) observeRejections() {
	failure := func() error {
		if f := db.failure.Load(); f != nil {
			return f.err
		}
		return nil
	}
	db.events.observe(EventWritesRejected, failure)
	db.events.observe(EventDiskFull, func() error {
		if err := failure(); errors.Is(err, ErrDiskFull) || errors.Is(err, ErrClosed) {
			return err
		}
		return db.disk.State().Full
	})
}
