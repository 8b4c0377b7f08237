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

// The journal lists the keys that change in the buckets with a change feed; see package feed. An
// entry is written in the same batch as the change.
//
//	'j' position u64   a feed.Entry
//	'm' 'j'            01 | disk u64 | base u64 | floor u64 | ( bucket as a field | since u64 )*
//
// Numbers are big endian. The positions of a run of the node begin after its base, which exceeds
// every position that an earlier run can have assigned, even to an entry that a crash has lost.
const (
	JournalPrefix   = 'j'
	journalKeyBytes = 9
	journalFormat   = 1
	// runStep exceeds the number of entries that a crash can lose.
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
type Journal struct {
	store Store
	// barrier returns when all writes that have begun have finished.
	barrier func()

	// buckets has those whose changes are recorded, and is nil if there are none.
	buckets atomic.Pointer[map[string]uint64]
	// hasOmitted is set once a change has not been recorded because there were no buckets.
	hasOmitted atomic.Bool

	maintaining sync.Mutex // held by Configure, Trim and RecordExpiries, and acquired before mu
	oldest      int64      // the time of the first entry, or 0 if it is unknown; under maintaining

	expiry expiryProgress // under maintaining
	timers expiryTimers

	mu        sync.Mutex
	state     journalState
	isServing bool  // state is durable, and belongs to this disk and this run
	jumps     jumps // the last one is that of this run
	tail      journalTail
	finished  sync.Cond // signaled when tail.head advances
	waiters   journalWaiters
}

// journalState is the stored state of a journal.
type journalState struct {
	disk  uint64 // 0 if the journal has never been configured
	base  uint64
	floor uint64 // the entries up to this position are gone
	// since has, by bucket, the position after which no change is missing. It is immutable.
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
// writes nothing. run is the wall clock in seconds, or a number that increases as fast. barrier
// must return when all writes that have begun have finished.
func (j *Journal) Open(store Store, run uint32, barrier func()) error {
	j.store = store
	j.barrier = barrier
	j.finished.L = &j.mu
	earlier, jumpsErr := loadJumps(store)

	b, err := store.Get(nil, JournalKey)
	if err == nil {
		j.state, err = decodeJournalState(b)
	}

	// The zero state makes the watchers start over, which is better than a node that cannot write.
	isLost := isJournalCorrupt(err)
	last := max(j.state.base, j.state.floor)
	j.expiry.startedAfter = unknownStart
	if j.state.disk != 0 || isLost {
		entry, err := lastEntry(store)
		last = max(last, entry.Position)
		if len(j.state.since) > 0 {
			j.expiry.startedAfter = entry.Millis
		}
		if err != nil {
			j.state.disk = 0 // Configure then makes the watchers start over
		}
	}

	j.state.base = max(last+runStep, uint64(run)*runStep)
	j.tail = journalTail{start: j.state.base, head: j.state.base}
	j.record(j.state.since)
	j.jumps = earlier.with(jump{last, j.state.base})
	if isLost || errors.Is(err, lsm.ErrNotFound) {
		return jumpsErr
	}
	return errors.Join(err, jumpsErr)
}

func lastEntry(store Store) (e feed.Entry, err error) {
	it, err := reverseIterOf(store, []byte{JournalPrefix}, []byte{JournalPrefix + 1})
	if err != nil {
		return e, err
	}
	if it.Next() && len(it.Key()) == journalKeyBytes {
		e, _ = feed.DecodeEntry(bytes.Clone(it.Value())) // a page reports a corrupt entry
		e.Position = binary.BigEndian.Uint64(it.Key()[1:])
	}
	return e, it.Close()
}

// record sets the buckets whose changes are recorded.
func (j *Journal) record(buckets map[string]uint64) {
	if len(buckets) == 0 {
		j.buckets.Store(nil)
	} else {
		j.buckets.Store(&buckets)
	}
}

// IsOn reports whether the journal records any bucket.
func (j *Journal) IsOn() bool { return j.buckets.Load() != nil }

// IsRecording is IsOn for a write that is about to change objects. If it returns false, it notes
// that the journal has omitted a change.
func (j *Journal) IsRecording() bool {
	if j.IsOn() {
		return true
	}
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
	first uint64
	count int
}

// Stage adds entries to b. The caller must apply b or discard it, and then call Finish.
func (j *Journal) Stage(b *lsm.Batch, entries []feed.Entry) Staged {
	if len(entries) == 0 {
		return Staged{}
	}
	var name [journalKeyBytes]byte
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.tail.stored == 0 { // the next run could not find a jump that is followed by entries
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

// Mark writes entries in a batch of their own. Callers write markers before they store the data
// that the markers stand for, which can therefore not survive a crash without them.
func (j *Journal) Mark(entries ...feed.Entry) error {
	j.mu.Lock() // so that Configure either sees the omission, or has begun recording
	isRecording := len(entries) > 0 && j.IsRecording()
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
	Buckets []string
	Disk    uint64
	// IsEmpty means that the store was empty at Open, and has received data only by writes and by
	// streams. If none of those has been omitted, the journal is complete from its beginning.
	IsEmpty bool
	Markers []feed.Entry // for the partitions that the store has lost
}

// Configure durably sets the buckets that are recorded. The journal serves watchers only after it
// has succeeded once in this run. A watcher whose position precedes the addition of its bucket, or
// the copying of the store to this disk, finds a gap.
func (j *Journal) Configure(c JournalConfig) error {
	j.maintaining.Lock()
	defer j.maintaining.Unlock()
	// The stored values of a new bucket have no timers, so the index is read again.
	j.expiry = expiryProgress{startedAfter: j.expiry.startedAfter}
	if len(c.Buckets) == 0 {
		j.timers.clear()
	}
	// A bucket is recorded before the stored state names it, and for as long as it does.
	j.mu.Lock()
	j.isServing = false
	both := make(map[string]uint64)
	if recorded := j.buckets.Load(); recorded != nil {
		maps.Copy(both, *recorded)
	}
	for _, bucket := range c.Buckets {
		both[bucket] = 0
	}
	j.record(both)
	j.mu.Unlock()
	j.barrier()
	if err := j.Mark(c.Markers...); err != nil {
		return err
	}

	j.mu.Lock()
	// No watcher can have reached a position that is skipped only now.
	j.tail.skip(j.waiters.notify)
	next := j.state.configured(&c, j.tail.last(), c.IsEmpty && !j.hasOmitted.Load())
	j.state = next // also after an error, because the batch may have been applied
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

	j.mu.Lock()
	defer j.mu.Unlock()
	j.isServing = true
	j.tail.stored = max(j.tail.stored, next.base)
	j.record(next.since)
	j.waiters.wakeAll()
	return nil
}

// configured returns the state that results from c. last is the last position that was assigned.
func (s journalState) configured(c *JournalConfig, last uint64, isComplete bool) journalState {
	next := journalState{disk: c.Disk, base: max(s.base, last), floor: s.floor,
		since: make(map[string]uint64, len(c.Buckets))}
	for _, bucket := range c.Buckets {
		since, isKnown := s.since[bucket]
		switch {
		case isKnown && s.disk == c.Disk:
		case isComplete && s.disk == 0:
			since = 0
		default:
			since = last
		}
		next.since[bucket] = since
	}

	if len(c.Buckets) == 0 {
		next.floor = last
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
