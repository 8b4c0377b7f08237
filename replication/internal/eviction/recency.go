package eviction

import (
	"math"
	"slices"
	"sort"
	"sync/atomic"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// Recency knows approximately when keys were last written and read, in a fixed amount of memory.
// Times are durations since the node started, and 0 stands for any earlier or unknown time.
//
// A position (cas.At) numbers the proposals of a partition in ascending order, and every record has
// one. The time of a write follows from its position, so it takes no memory for each key. A history
// notes the latest position of each partition at various times. If a partition had reached position
// 100 at 10 s and position 200 at 20 s, a record at position 150 counts as written at 20 s.
//
// Reads are kept in a hash table without collision handling: a key replaces the other key in its
// slot. That one counts as unread until its next read, which comes soon if the key is hot.
type Recency struct {
	started time.Time
	caches  func() ring.CacheBuckets
	slots   int
	reads   atomic.Pointer[readTable] // nil while the node has no cache

	// The lowest and the highest position that each partition has stored since the start.
	first, latest [ring.Partitions]atomic.Uint64
	history       atomic.Pointer[history] // never nil
}

// A slot of a readTable has a part of the key's hash, and in its low bits a time in milliseconds.
type readTable []atomic.Uint64

const (
	slotBytes = 8
	timeMask  = 1<<44 - 1
	// The table takes 1/tableShare of the memory for requests, within bounds.
	tableShare, minTableBytes, maxTableBytes = 32, 1 << 20, 64 << 20
	// maxMarks limits the history to 1 MiB. Over a month, ages are then exact to about 20%.
	maxMarks = 128
)

func newRecency(caches func() ring.CacheBuckets, memoryBytes int64) *Recency {
	tableBytes := min(max(memoryBytes/tableShare, minTableBytes), maxTableBytes)
	r := &Recency{started: time.Now(), caches: caches, slots: int(tableBytes / slotBytes)}
	r.history.Store(new(history))
	return r
}

func (r *Recency) now() time.Duration { return time.Since(r.started) }

func (t readTable) slotOf(hash uint64) (slot *atomic.Uint64, fingerprint uint64) {
	return &t[(hash&timeMask)%uint64(len(t))], hash &^ timeMask
}

// Touch records a read of a key of any bucket. A nil Recency ignores it.
func (r *Recency) Touch(key []byte) {
	if r == nil || r.reads.Load() == nil {
		return
	}
	if _, isCached := r.caches().Of(key); isCached {
		r.TouchHash(replica.RecencyHash(key))
	}
}

// TouchHash implements replica.Recency.
func (r *Recency) TouchHash(hash uint64) {
	if r == nil {
		return
	}
	table := r.reads.Load()
	if table == nil {
		return
	}
	slot, fingerprint := table.slotOf(hash)
	// Skip the store if nothing changes. The CPUs that read a hot key can then share the cache
	// line.
	if entry := fingerprint | uint64(r.now().Milliseconds()); slot.Load() != entry {
		slot.Store(entry)
	}
}

func (r *Recency) lastRead(key []byte) time.Duration {
	table := r.reads.Load()
	if table == nil {
		return 0
	}
	slot, fingerprint := table.slotOf(replica.RecencyHash(key))
	entry := slot.Load()
	if entry&^timeMask != fingerprint {
		return 0
	}
	return time.Duration(entry&timeMask) * time.Millisecond
}

// IsRecent reports whether a key has been read within the given time.
func (r *Recency) IsRecent(key []byte, within time.Duration) bool {
	return r.lastRead(key) > max(r.now()-within, 0)
}

// Accepted records that the node has stored a record. A nil Recency ignores it. If the calls for
// one partition are concurrent, a write may appear more recent than it is.
func (r *Recency) Accepted(part ring.Partition, at cas.At) {
	if r == nil {
		return
	}
	if first := r.first[part].Load(); first == 0 || uint64(at) < first {
		r.first[part].Store(uint64(at))
	}
	if uint64(at) > r.latest[part].Load() {
		r.latest[part].Store(uint64(at))
	}
}

// writtenBy returns a time by which the record at a position had been written, or 0 if that was
// before the node started.
func (r *Recency) writtenBy(part ring.Partition, at cas.At, now time.Duration) time.Duration {
	if first := r.first[part].Load(); first == 0 || uint64(at) < first {
		return 0
	}
	h := *r.history.Load()
	if i := sort.Search(len(h), func(i int) bool { return h[i].latest[part] >= at }); i < len(h) {
		return h[i].time
	}
	return now
}

// tick extends the history. It allocates memory only while the node has a cache.
func (r *Recency) tick() {
	if len(r.caches()) == 0 {
		r.reads.Store(nil)
		return
	}
	if r.reads.Load() == nil {
		r.reads.Store(new(make(readTable, r.slots)))
	}

	var latest [ring.Partitions]cas.At
	for part := range latest {
		latest[part] = cas.At(r.latest[part].Load())
	}
	if h := *r.history.Load(); len(h) == 0 || h[len(h)-1].latest != latest {
		r.history.Store(new(h.with(&mark{r.now(), latest})))
	}
}

// mark is a snapshot of the latest position of each partition at one time.
type mark struct {
	time   time.Duration
	latest [ring.Partitions]cas.At
}

// history is an immutable list of marks, the oldest first.
type history []*mark

// with returns the history with a mark added. A full history loses the mark that leaves the
// smallest gap relative to its age, so that recent times stay more exact than old ones.
func (h history) with(m *mark) history {
	h = append(slices.Clip(h), m)
	if len(h) <= maxMarks {
		return h
	}

	drop := 1
	smallest := math.Inf(1)
	for i := 1; i < len(h)-1; i++ {
		if gap := float64(h[i+1].time-h[i-1].time) / float64(m.time-h[i].time); gap < smallest {
			drop = i
			smallest = gap
		}
	}
	return slices.Delete(h, drop, drop+1)
}
