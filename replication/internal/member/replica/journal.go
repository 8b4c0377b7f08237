package replica

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/fields"
	"kvd/replication/internal/feed"
	"kvd/replication/ring"
)

// The journal is a node's log of which keys have changed, in the buckets that have a change feed.
// It holds no values: a watcher, which is a client of the feed, reads the journal in pages and then
// reads the keys; see package feed. An entry is written in the same batch as its change, so a crash
// keeps both or neither. The journal*.go files use these terms:
//
//   - A position is the sequence number of an entry. A watcher remembers the last position that it
//     has passed, and asks for the entries after it.
//   - A run is the time from one start of the node to the next. A crash loses the latest entries,
//     so a run cannot know which positions earlier runs have assigned. It therefore begins after a
//     base that is far above all of them. The positions that it leaves out are a jump; see
//     journaljumps.go.
//   - The floor is the position up to which old entries have been deleted; see [Journal.Trim]. It
//     is unrelated to package floor.
//   - A gap means that changes after a watcher's position may be missing from the journal. The
//     watcher must then scan the keys again.
//   - A marker is one entry that replaces the entries of all keys of a streamed partition. It names
//     the source of the stream, whose journal has those entries.
//   - The tail is the copy of the latest entries in memory; see [journalTail].
//
// The journal is stored under these keys, with big-endian numbers:
//
//	'j' position u64   a feed.Entry
//	'm' 'j'            01 | disk u64 | base u64 | floor u64 | ( bucket as a field | since u64 )*
const (
	JournalPrefix   = 'j'
	journalKeyBytes = 9
	journalFormat   = 1
	// runStep is the least distance from the last stored position to the base of the next run. It
	// exceeds the number of entries that a crash can lose.
	runStep = 1 << 32
)

// JournalKey is the storage key of the state of the journal.
var JournalKey = []byte{MetaPrefix, 'j'}

func entryKey(dst []byte, position uint64) []byte {
	return binary.BigEndian.AppendUint64(append(dst, JournalPrefix), position)
}

// IsJournalEntry reports whether a pair is a well-formed entry of the journal.
func IsJournalEntry(k, value []byte) bool {
	_, err := feed.DecodeEntry(value)
	return len(k) == journalKeyBytes && k[0] == JournalPrefix && err == nil
}

// Journal is the journal of a cluster member or of a standalone node. It is safe for concurrent
// use.
//
// Recording and serving begin separately. [Journal.Open] resumes recording, so that no change is
// missed, and [Journal.Configure] later lets watchers read. A write calls [Journal.Stage] to add
// its entries to its batch, applies the batch, and calls [Journal.Finish].
type Journal struct {
	store Store
	// barrier returns when all writes that have begun have finished.
	barrier func()

	// buckets has a key for each bucket whose changes are recorded, and is nil if there are none.
	// Every write reads it, without a lock. Its values are not used.
	buckets atomic.Pointer[map[string]uint64]
	// hasOmitted is set once a change has not been recorded because there were no buckets.
	hasOmitted atomic.Bool

	// maintenanceMu is held by Configure, Trim and RecordExpiries, and guards oldest and expiry. It
	// is acquired before mu.
	maintenanceMu sync.Mutex
	oldest        int64 // the time of the first entry in Unix milliseconds, or 0 if it is unknown

	expiry expiryProgress // see journalexpiry.go
	timers expiryTimers

	mu        sync.Mutex // guards the fields below
	state     journalState
	isServing bool  // watchers may read: state is durable, and belongs to this disk and this run
	jumps     jumps // the last one is that of this run
	tail      journalTail
	finished  sync.Cond // signaled when tail.head advances
	waiters   journalWaiters
}

// journalState is the state of a journal that is stored under JournalKey.
type journalState struct {
	// disk is the ID of the disk on which the journal was last configured, or 0 if it never was. A
	// different ID shows that the store is a copy, which may lack changes that watchers have seen.
	disk uint64
	// base is the base of the run, or a later position that the run has assigned. It tells the next
	// run how far the positions had advanced, even if all entries have been deleted.
	base  uint64
	floor uint64 // the entries up to this position have been deleted
	// since has, for each recorded bucket, the position after which none of its changes is missing.
	// The map is replaced, and never modified.
	since map[string]uint64
}

func (s *journalState) encode() []byte {
	b := []byte{journalFormat}
	for _, n := range []uint64{s.disk, s.base, s.floor} {
		b = binary.BigEndian.AppendUint64(b, n)
	}
	for _, bucket := range slices.Sorted(maps.Keys(s.since)) {
		b = fields.AppendField(b, []byte(bucket))
		b = binary.BigEndian.AppendUint64(b, s.since[bucket])
	}
	return b
}

func decodeJournalState(b []byte) (s journalState, err error) {
	d := fields.Decoder{Rest: b}
	number := func() uint64 {
		if b := d.Take(8); b != nil {
			return binary.BigEndian.Uint64(b)
		}
		return 0
	}

	if d.Byte() != journalFormat {
		d.Fail("unknown format")
	}

	s = journalState{disk: number(), base: number(), floor: number(), since: map[string]uint64{}}
	for len(d.Rest) > 0 && d.Reason == "" {
		bucket := string(d.Field())
		s.since[bucket] = number()
	}
	if d.Reason != "" {
		return journalState{}, fmt.Errorf("%w: its state: %s", errBadJournal, d.Reason)
	}
	return s, nil
}

// Open loads the journal of a store, and resumes recording the buckets that it recorded last. It
// writes nothing. run is the wall clock in seconds, or a number that increases as fast. The base
// is at least run * runStep, so positions increase even if the store has lost its journal. barrier
// must return when all writes that have begun have finished.
func (j *Journal) Open(store Store, run uint32, barrier func()) error {
	j.store = store
	j.barrier = barrier
	j.finished.L = &j.mu
	earlierJumps, jumpsErr := loadJumps(store)

	encoded, stateErr := store.Get(nil, JournalKey)
	if stateErr == nil {
		j.state, stateErr = decodeJournalState(encoded)
	}
	// A corrupt state does not fail Open, and is left at zero. The watchers then find a gap and
	// start over, which is better than a node that cannot write.
	isStateCorrupt := isJournalCorrupt(stateErr)

	// Find the last position that the store knows of. There are entries only if the journal has
	// been configured before. With a corrupt state that is unknown, so look for entries then too.
	last := max(j.state.base, j.state.floor)
	j.expiry.startedAfter = unknownStart
	if j.state.disk != 0 || isStateCorrupt {
		entry, err := lastEntry(store)
		last = max(last, entry.Position)
		if len(j.state.since) > 0 {
			j.expiry.startedAfter = entry.Millis // the node has started after its last entry
		}
		if err != nil {
			j.state.disk = 0 // Configure then makes the watchers start over
		}
	}

	// Begin this run above any position that a crash can have lost.
	j.state.base = max(last+runStep, uint64(run)*runStep)
	j.tail = journalTail{start: j.state.base, head: j.state.base}
	j.setRecorded(j.state.since)
	j.jumps = earlierJumps.with(jump{last, j.state.base})

	if isStateCorrupt || errors.Is(stateErr, lsm.ErrNotFound) {
		return jumpsErr
	}
	return errors.Join(stateErr, jumpsErr)
}

// lastEntry returns the stored entry with the highest position, or the zero Entry if there is none.
func lastEntry(store Store) (e feed.Entry, err error) {
	it, err := reverseIterOf(store, []byte{JournalPrefix}, []byte{JournalPrefix + 1})
	if err != nil {
		return e, err
	}
	if it.Next() && len(it.Key()) == journalKeyBytes {
		// The position is in the key, so it is known even if the value is corrupt. The page that
		// reads such a value reports a gap.
		e, _ = feed.DecodeEntry(bytes.Clone(it.Value()))
		e.Position = binary.BigEndian.Uint64(it.Key()[1:])
	}
	return e, it.Close()
}

// setRecorded sets the buckets whose changes are recorded.
func (j *Journal) setRecorded(buckets map[string]uint64) {
	if len(buckets) == 0 {
		j.buckets.Store(nil)
	} else {
		j.buckets.Store(&buckets)
	}
}

// IsOn reports whether the journal records any bucket.
func (j *Journal) IsOn() bool { return j.buckets.Load() != nil }

// isRecording is IsOn for a write that is about to change objects. If it returns false, it notes
// that the journal has omitted a change.
func (j *Journal) isRecording() bool {
	if j.IsOn() {
		return true
	}
	// Every write gets here while the journal is off, so the flag is stored only once.
	if !j.hasOmitted.Load() {
		j.hasOmitted.Store(true)
	}
	return false
}

// Covers reports whether the changes of a key are recorded.
func (j *Journal) Covers(key []byte) bool {
	buckets := j.buckets.Load()
	if buckets == nil {
		return false
	}
	_, ok := (*buckets)[string(ring.BucketOf(key))]
	return ok
}

// Staged identifies the entries that Stage has added to a batch.
type Staged struct {
	first uint64 // the position of the first entry; the others follow it directly
	count int
}

// Stage assigns positions to entries and adds them to b. The caller must apply b or discard it, and
// then call Finish, because no watcher can pass these positions until then.
func (j *Journal) Stage(b *lsm.Batch, entries []feed.Entry) Staged {
	if len(entries) == 0 {
		return Staged{}
	}

	var name [journalKeyBytes]byte
	j.mu.Lock()
	defer j.mu.Unlock()

	// Open computes the jump of this run, but does not store it. Once entries follow the jump, the
	// next run cannot compute it again, because Open looks only at the last entry. Every batch
	// therefore carries the jumps until one batch of this run is known to be in the store, which
	// sets tail.stored.
	if j.tail.stored == 0 {
		b.Put(JournalJumpsKey, j.jumps.encode())
	}

	s := Staged{first: j.tail.last() + 1, count: len(entries)}
	for i := range entries {
		value := j.tail.add(&entries[i])
		b.Put(entryKey(name[:0], s.first+uint64(i)), value)
	}
	return s
}

// Finish lets watchers see the staged entries if their batch has become visible.
func (j *Journal) Finish(s Staged, isVisible bool) {
	if s.count == 0 {
		return
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	j.tail.finish(s, isVisible, j.waiters.notify)
	j.finished.Broadcast()
}

// mark writes entries in a batch of their own. A caller writes a marker before it stores the data
// that the marker describes. A crash keeps a prefix of the batches, so it cannot keep that data and
// lose the marker.
func (j *Journal) mark(entries ...feed.Entry) error {
	// Configure starts recording under mu, and reads hasOmitted afterwards. With the lock, either
	// the entries are recorded, or Configure sees that they were omitted.
	j.mu.Lock()
	isRecording := len(entries) > 0 && j.isRecording()
	j.mu.Unlock()
	if !isRecording {
		return nil
	}

	var b lsm.Batch
	staged := j.Stage(&b, entries)
	err := applyMetadata(j.store, &b)
	j.Finish(staged, IsVisible(err))
	return err
}

// JournalConfig is the argument of Journal.Configure.
type JournalConfig struct {
	Buckets []string // the buckets to record; none turns the journal off and deletes its entries
	Disk    uint64   // the ID of the disk that holds the store
	// IsEmpty means that the store was empty at Open, and has received data only by writes and by
	// streams. If none of those has been omitted, the journal is complete from its beginning.
	IsEmpty bool
	Markers []feed.Entry // for the partitions that the store has lost
}

// Configure durably sets the buckets that are recorded. The journal serves watchers only after it
// has succeeded once in this run. A watcher whose position precedes the addition of its bucket, or
// the copying of the store to this disk, finds a gap.
func (j *Journal) Configure(c JournalConfig) error {
	j.maintenanceMu.Lock()
	defer j.maintenanceMu.Unlock()

	// The stored values of a new bucket have no timers, so the expiry index is read again.
	j.expiry = expiryProgress{startedAfter: j.expiry.startedAfter}
	if len(c.Buckets) == 0 {
		j.timers.clear()
	}

	// The stored state promises that no change of its buckets is missing. A new bucket must
	// therefore be recorded before that state names it, and a removed one until the state no longer
	// does. Both sets are recorded while the state is replaced.
	j.mu.Lock()
	j.isServing = false
	both := make(map[string]uint64)
	if recorded := j.buckets.Load(); recorded != nil {
		maps.Copy(both, *recorded)
	}
	for _, bucket := range c.Buckets {
		both[bucket] = 0
	}
	j.setRecorded(both)
	j.mu.Unlock()

	j.barrier() // writes in progress may have decided not to record a new bucket
	if err := j.mark(c.Markers...); err != nil {
		return err
	}

	// A new bucket is complete only from here on, so any position that a watcher already has must
	// be a gap for it. A watcher may be at the last assigned position. The bucket therefore begins
	// at one further position, which has no entry and which no watcher can have reached.
	j.mu.Lock()
	j.tail.skip(j.waiters.notify)
	next := j.state.configured(&c, j.tail.last(), c.IsEmpty && !j.hasOmitted.Load())
	j.state = next // kept after an error too, because the batch may have been applied
	j.mu.Unlock()

	var b lsm.Batch
	b.Put(JournalKey, next.encode())
	b.Put(JournalJumpsKey, j.jumps.encode())
	if len(c.Buckets) == 0 {
		b.DeleteRange([]byte{JournalPrefix}, []byte{JournalPrefix + 1})
	}
	if err := ApplySynced(j.store, &b); err != nil {
		return err
	}

	// The state is durable, so watchers may read, and removed buckets are no longer recorded.
	j.mu.Lock()
	defer j.mu.Unlock()
	j.isServing = true
	j.tail.stored = max(j.tail.stored, next.base)
	j.setRecorded(next.since)
	j.waiters.wakeAll()
	return nil
}

// configured returns the state that results from c. last is the last position that was assigned.
// isComplete means that the journal has recorded every change since the store was empty.
func (s journalState) configured(c *JournalConfig, last uint64, isComplete bool) journalState {
	next := journalState{disk: c.Disk, base: max(s.base, last), floor: s.floor,
		since: make(map[string]uint64, len(c.Buckets))}
	for _, bucket := range c.Buckets {
		since, isKnown := s.since[bucket]
		switch {
		case isKnown && s.disk == c.Disk:
		// The bucket has been recorded on this disk without interruption, so since stays valid.
		case isComplete && s.disk == 0:
			since = 0 // a new journal on a new store lacks nothing
		default:
			since = last // the bucket is new, or the store is a copy
		}
		next.since[bucket] = since
	}

	if len(c.Buckets) == 0 {
		next.floor = last // Configure deletes all entries
	}
	return next
}

// firstAfter returns the first stored entry after a position.
func (j *Journal) firstAfter(position uint64) (e feed.Entry, found bool, err error) {
	it := j.store.Iter(entryKey(nil, position+1), []byte{JournalPrefix + 1})
	found = it.Next()
	if found {
		e, err = decodeJournalEntry(it.Key(), bytes.Clone(it.Value()))
	}
	return e, found, errors.Join(err, it.Close())
}

func decodeJournalEntry(k, value []byte) (feed.Entry, error) {
	e, err := feed.DecodeEntry(value)
	if err != nil || len(k) != journalKeyBytes {
		return e, fmt.Errorf("%w: key %x", errBadJournal, k)
	}
	e.Position = binary.BigEndian.Uint64(k[1:])
	return e, nil
}

var errBadJournal = errors.New("the change journal is corrupt")

// isJournalCorrupt reports whether err means that entries are lost.
func isJournalCorrupt(err error) bool {
	_, isCorrupt := errors.AsType[*lsm.CorruptError](err)
	return isCorrupt || errors.Is(err, errBadJournal)
}
