package stats

import (
	"bytes"
	"cmp"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/wire"
)

// KeyFigures lists the hot keys and large keys among the requests to a node.
type KeyFigures struct {
	Hot   []HotKey   `json:"hot,omitempty"`   // the hottest first
	Large []LargeKey `json:"large,omitempty"` // the largest first
}

// HotKey is a key that received at least 2% of the requests in the last one to two minutes.
type HotKey struct {
	KeyText
	Share     float64 `json:"share"`      // fraction of all requests
	PerSecond float64 `json:"per_second"` // both are estimates
}

// LargeKey is a key whose value was large when it was last written or read, within the past hour.
type LargeKey struct {
	KeyText
	Bytes int `json:"bytes"`
}

// KeyText is the JSON form of a key: text if possible, and otherwise base64.
type KeyText struct {
	Text string `json:"key,omitempty"`
	B64  []byte `json:"key_b64,omitempty"`
}

func makeKeyText(key []byte) KeyText {
	if utf8.Valid(key) {
		return KeyText{Text: string(key)}
	}
	return KeyText{B64: bytes.Clone(key)}
}

// Key returns the raw key.
func (k *KeyText) Key() []byte {
	if k.B64 != nil {
		return k.B64
	}
	return []byte(k.Text)
}

const (
	sampleEvery   = 256 // one request in this many is sampled
	hotTracked    = 128 // keys tracked per period
	hotPeriod     = time.Minute
	minHotSamples = 10 // fewer samples may be due to chance
	hotShown      = 10
	minHotShare   = 0.02 // minimum fraction of all samples

	largeBytes  = 64 << 10 // minimum size of a large value
	largeShown  = 10
	largePeriod = time.Hour

	maxKeyBytes = 4 << 10 // longer keys are not tracked
)

// KeyWatch detects hot keys and large keys. Most requests cost only a random number. A sampled
// request (one in sampleEvery) or a large value also takes the mutex. Each request must be noted
// exactly once, or the estimated rates are wrong.
//
// Hot keys are estimated from the samples of the current and the previous minute; see hotCount.
type KeyWatch struct {
	mu                sync.Mutex
	current, previous hotCount // the current period and the one before it
	large             []largeValue
}

func isSampled() bool { return rand.Uint32()%sampleEvery == 0 }

// Note records a request for key. bytes is the size of the value that was read or written.
func (w *KeyWatch) Note(key []byte, bytes int) {
	if isSample := isSampled(); isSample || bytes >= largeBytes {
		w.Record(key, bytes, isSample, time.Now())
	}
}

// NoteWrites records the writes of a request. All keys of a batch share one sampling decision.
func (w *KeyWatch) NoteWrites(r *wire.Request) {
	if isSample := isSampled(); isSample || len(r.Value) >= largeBytes {
		r.Fill(&watchedWrites{w, isSample, time.Now()})
	}
}

// NoteOp records a request in the cluster protocol, whose response has the given size.
func (w *KeyWatch) NoteOp(op *wire.Op, responseBytes int) {
	w.noteSampled(op, responseBytes, isSampled())
}

func (w *KeyWatch) noteSampled(op *wire.Op, responseBytes int, isSample bool) {
	largest := max(responseBytes, len(op.Value))
	for i := range op.Others {
		largest = max(largest, len(op.Others[i].Value))
	}
	if len(op.Key) == 0 || (!isSample && largest < largeBytes) {
		return
	}
	now := time.Now()
	w.Record(op.Key, max(responseBytes, len(op.Value)), isSample, now)
	for _, o := range op.Others {
		w.Record(o.Key, len(o.Value), isSample, now)
	}
}

// NoteRequests is NoteOp for encoded requests whose responses are not available yet. It records
// everything but reads, whose size is known only from the response. If request i is a sampled read,
// reads[i] is its key, which the caller passes to Record with the size of the response. reads is
// nil if no read was sampled.
func (w *KeyWatch) NoteRequests(reqs [][]byte) (reads [][]byte) {
	for i, req := range reqs {
		isSample := isSampled()
		if !isSample && len(req) < largeBytes {
			continue
		}

		op, err := wire.DecodeOp(req)
		switch {
		case err != nil: // a malformed request has no key to record
		case op.Kind != wire.KindRead:
			w.noteSampled(&op, 0, isSample)
		case isSample:
			if reads == nil {
				reads = make([][]byte, len(reqs))
			}
			reads[i] = bytes.Clone(op.Key)
		}
	}

	return reads
}

// seenKey is a key that a transaction accessed, with the size of its value.
type seenKey struct {
	key  []byte
	size int
}

// KeySet collects the keys of one transaction for a KeyWatch, so that the transaction counts as one
// request for each key, however often it reads and writes that key.
type KeySet struct {
	isSampled bool
	seen      []seenKey
}

// Reset empties the set for a new attempt of a transaction, and decides whether to sample it.
func (t *KeySet) Reset() {
	t.isSampled = isSampled()
	t.seen = t.seen[:0]
}

// Add records an access to key, whose value has the given size. It retains key until NoteSet.
func (t *KeySet) Add(key []byte, size int) {
	const maxKeys = 64 // no single key stands out in a larger transaction
	if !t.isSampled && size < largeBytes {
		return
	}
	for i := range t.seen {
		if s := &t.seen[i]; bytes.Equal(s.key, key) {
			s.size = size
			return
		}
	}
	if len(t.seen) < maxKeys {
		t.seen = append(t.seen, seenKey{key, size})
	}
}

// NoteSet records the keys of a finished transaction, and releases the set's references to them.
func (w *KeyWatch) NoteSet(set *KeySet) {
	if len(set.seen) == 0 {
		return
	}
	now := time.Now()
	for _, s := range set.seen {
		w.Record(s.key, s.size, set.isSampled, now)
	}
	clear(set.seen)
	set.seen = set.seen[:0]
}

// watchedWrites receives the writes of a request from wire.Request.Fill, and records each key.
type watchedWrites struct {
	w        *KeyWatch
	isSample bool
	now      time.Time
}

func (x *watchedWrites) Put(key, value []byte) { x.w.Record(key, len(value), x.isSample, x.now) }

func (x *watchedWrites) Delete(key []byte) { x.w.Record(key, 0, x.isSample, x.now) }

// Record is like Note for a caller that has already decided whether the request is sampled.
func (w *KeyWatch) Record(key []byte, bytes int, isSample bool, now time.Time) {
	if len(key) > maxKeyBytes || (!isSample && bytes < largeBytes) {
		return
	}
	hash := xxhash.Sum64(key)
	w.mu.Lock()
	defer w.mu.Unlock()
	if isSample {
		w.rotate(now)
		w.current.add(hash, key)
	}
	w.recordLarge(hash, key, bytes, now)
}

// rotate starts a new period if the current one has ended. The caller holds w.mu.
func (w *KeyWatch) rotate(now time.Time) {
	if age := now.Sub(w.current.began); age >= hotPeriod {
		w.current, w.previous = w.previous, w.current // reuses the key buffers
		if age >= 2*hotPeriod {
			w.previous.reset(time.Time{})
		}
		w.current.reset(now)
	}
}

// Report returns the hot keys and large keys at time now, or nil if there are none.
func (w *KeyWatch) Report(now time.Time) *KeyFigures {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.rotate(now)
	f := &KeyFigures{Hot: hottest(&w.previous, &w.current, now)}
	w.dropOld(now)
	for _, l := range w.large {
		f.Large = append(f.Large, LargeKey{makeKeyText(l.key), l.bytes})
	}
	if f.Hot == nil && f.Large == nil {
		return nil
	}
	return f
}

// hotCount counts the keys of one period with the Space-Saving algorithm: an untracked key replaces
// the rarest tracked key and inherits its count. A count therefore overestimates by at most excess,
// and a key whose share is greater than 1/hotTracked is never missed.
type hotCount struct {
	began  time.Time
	total  int // samples in the period
	used   int // tracked keys, which fill the arrays from the start
	hashes [hotTracked]uint64
	counts [hotTracked]int32
	excess [hotTracked]int32 // the part of each count that was inherited
	keys   [hotTracked][]byte
}

func (h *hotCount) reset(began time.Time) {
	h.began = began
	h.total = 0
	h.used = 0
}

// add counts one sample of a key.
func (h *hotCount) add(hash uint64, key []byte) {
	h.total++
	i := slices.Index(h.hashes[:h.used], hash)
	if i >= 0 {
		h.counts[i]++
		return
	}

	i = h.used
	if i < hotTracked {
		h.counts[i] = 0
		h.used++
	} else {
		i = h.rarest()
	}

	h.hashes[i] = hash
	h.excess[i] = h.counts[i]
	h.keys[i] = append(h.keys[i][:0], key...)
	h.counts[i]++
}

func (h *hotCount) rarest() (at int) {
	for i, n := range h.counts {
		if n < h.counts[at] {
			at = i
		}
	}
	return at
}

// lowerBound returns the number of samples that are certain to belong to the key with this hash.
func (h *hotCount) lowerBound(hash uint64) int {
	i := slices.Index(h.hashes[:h.used], hash)
	if i < 0 {
		return 0
	}
	return int(h.counts[i] - h.excess[i])
}

// hottest returns the hot keys of the two periods combined, the hottest first.
func hottest(previous, current *hotCount, now time.Time) (hot []HotKey) {
	began := current.began
	if previous.total > 0 {
		began = previous.began
	}

	total := float64(previous.total + current.total)
	seconds := max(now.Sub(began).Seconds(), 1)
	for _, h := range []*hotCount{current, previous} {
		for i, hash := range h.hashes[:h.used] {
			if h == previous && slices.Contains(current.hashes[:current.used], hash) {
				continue // already considered with the current period
			}
			sure := previous.lowerBound(hash) + current.lowerBound(hash)
			if share := float64(sure) / total; sure >= minHotSamples && share >= minHotShare {
				hot = append(hot, HotKey{makeKeyText(h.keys[i]), share,
					float64(sure) * sampleEvery / seconds})
			}
		}
	}
	slices.SortFunc(hot, func(a, b HotKey) int { return cmp.Compare(b.Share, a.Share) })
	return hot[:min(len(hot), hotShown)]
}

// largeValue is the size of a key's value, and the time at which it was last seen.
type largeValue struct {
	hash  uint64
	bytes int
	key   []byte
	at    time.Time
}

// recordLarge updates the list of the largest values, which is sorted by decreasing size.
func (w *KeyWatch) recordLarge(hash uint64, key []byte, bytes int, now time.Time) {
	if bytes < largeBytes && len(w.large) == 0 {
		return
	}
	// The key's earlier entry is removed even if the value is no longer large.
	w.large = slices.DeleteFunc(w.large, func(l largeValue) bool { return l.hash == hash })
	if bytes < largeBytes {
		return
	}
	w.dropOld(now)
	w.large = append(w.large, largeValue{hash, bytes, slices.Clone(key), now})
	slices.SortStableFunc(w.large, func(a, b largeValue) int { return b.bytes - a.bytes })
	w.large = w.large[:min(len(w.large), largeShown)]
}

// dropOld forgets the large values that have not been seen for largePeriod.
func (w *KeyWatch) dropOld(now time.Time) {
	w.large = slices.DeleteFunc(w.large, func(l largeValue) bool {
		return now.Sub(l.at) > largePeriod
	})
}
