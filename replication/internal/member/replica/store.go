package replica

import (
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/lsm"
)

// Store is the ordered map that holds a replica's objects: the storage engine, or a simulated disk
// in tests. Batches applied before a successful Sync survive a crash. Of later batches, a prefix
// survives, and each batch is atomic. Implementations must be safe for concurrent use.
type Store interface {
	// Get appends the value of key to dst, or fails with lsm.ErrNotFound.
	Get(dst, key []byte) ([]byte, error)
	// TryGet is like Get, but returns with done false if it would block on disk I/O.
	TryGet(dst, key []byte) (value []byte, done bool, err error)
	// Apply applies b atomically. The writes are visible immediately, but not yet durable.
	Apply(b *lsm.Batch) error
	// TryApply is like Apply, but if it would block, it changes nothing and done is false.
	TryApply(b *lsm.Batch) (done bool, err error)
	// Sync returns when all earlier writes have the durability d.
	Sync(d lsm.Durability) error
	// Iter returns an iterator over a snapshot of [lower, upper).
	Iter(lower, upper []byte) StoreIter
}

// StoreIter visits pairs in one direction. Key and Value are valid until the next call to Next.
type StoreIter interface {
	Next() bool
	Key() []byte
	Value() []byte
	// Close releases the iterator and returns the error that ended the iteration, if any.
	Close() error
}

// EngineStore implements Store on the storage engine.
type EngineStore struct{ DB *lsm.DB }

func (s EngineStore) Get(dst, key []byte) ([]byte, error) { return s.DB.GetTo(dst, key) }

// TryGet also declines a large value, because its reader must first reserve memory.
func (s EngineStore) TryGet(dst, key []byte) (value []byte, done bool, err error) {
	return s.DB.Hooks().TryGetAtMost(dst, key, MaxInlineBytes)
}

func (s EngineStore) Apply(b *lsm.Batch) error { return s.DB.Apply(b, lsm.NoSync) }

func (s EngineStore) TryApply(b *lsm.Batch) (bool, error) { return s.DB.Hooks().TryApply(b) }

// Sync applies an empty batch, which the engine treats as a barrier after all earlier writes.
// Concurrent callers share one sync of the WAL. The earlier writes are visible and may yet become
// durable, so any error matches lsm.ErrInDoubt.
func (s EngineStore) Sync(d lsm.Durability) error {
	if d == lsm.NoSync {
		return nil
	}
	err := s.DB.Apply(&lsm.Batch{}, d)
	if err != nil && !errors.Is(err, lsm.ErrInDoubt) {
		err = fmt.Errorf("%w: %w", lsm.ErrInDoubt, err)
	}
	return err
}

// hasRemote reports whether some objects may be in an object store or in a backup.
func (s EngineStore) hasRemote() bool {
	m := s.DB.Metrics()
	return m.Tier.Prefix != "" || m.Restore.Tables > 0
}

func (s EngineStore) Iter(lower, upper []byte) StoreIter {
	return &engineIter{it: s.DB.NewIter(lsm.IterOptions{Lower: lower, Upper: upper})}
}

// scanOnce returns an iterator for objects that are read once, in bulk. It keeps them out of the
// block cache, where they would displace the data of client requests.
func (st *objectStore) scanOnce(lower, upper []byte) StoreIter {
	s, isEngine := st.store.(EngineStore)
	if !isEngine || st.hasRemote { // reading ahead would download data beyond upper
		return st.store.Iter(lower, upper)
	}
	return &engineIter{it: s.DB.NewIter(lsm.IterOptions{Lower: lower, Upper: upper, NoFill: true})}
}

// pageIter returns an iterator over the range of a scan, in its direction.
func (st *objectStore) pageIter(w *Work) (StoreIter, error) {
	lower, upper := dataSpan(w.Part, w.Lower, w.Upper)
	if !w.IsReverse {
		return st.store.Iter(lower, upper), nil
	}
	return reverseIterOf(st.store, lower, upper)
}

func reverseIterOf(store Store, lower, upper []byte) (StoreIter, error) {
	switch s := store.(type) {
	case EngineStore:
		it := s.DB.NewIter(lsm.IterOptions{Lower: lower, Upper: upper})
		return &reverseIter{engineIter{it: it}}, nil
	case reverseStore:
		return s.ReverseIter(lower, upper), nil
	}
	return nil, errors.ErrUnsupported
}

// reverseStore is a Store with descending iterators. Store is public, and cannot gain a method.
type reverseStore interface {
	ReverseIter(lower, upper []byte) StoreIter
}

// Ingester is a Store that can add sorted tables; see lsm.DB.Ingest.
type Ingester interface {
	// Ingest calls build and then overlay. The pairs of both become visible and durable atomically,
	// together with all earlier writes. After an error they are not visible, but they may all be
	// present after a crash.
	Ingest(build func(TableWriter) error, overlay func(*lsm.Batch) error) error
	// IngestLimits returns how much data an ingestion should have. isBusy says whether objects are
	// also being written with Apply.
	IngestLimits(isBusy bool) IngestLimits
}

// IngestLimits bound the data that is collected for one ingestion.
type IngestLimits struct {
	MinBytes    int           // bytes below which Apply is cheaper
	TargetBytes int           // bytes beyond which more gains little; 0: cannot ingest
	Wait        time.Duration // maximum time to collect them
}

// TableWriter writes pairs in ascending key order; see lsm.IngestWriter.
type TableWriter interface {
	Put(key, value []byte) error
	EndTable() error
}

// engineIngester implements Ingester on the storage engine.
type engineIngester struct{ db *lsm.DB }

func (s engineIngester) Ingest(build func(TableWriter) error,
	overlay func(*lsm.Batch) error) error {
	return s.db.Ingest(context.Background(), nil, lsm.IngestOptions{
		Build:   func(w lsm.IngestWriter) error { return build(w) },
		Overlay: func(b *lsm.Batch, _ func([]byte) ([]byte, error)) error { return overlay(b) },
	})
}

// IngestLimits asks for the size of two memtables if other objects are being written. Those objects
// are flushed to an SSTable that overlaps the ingested tables, so the ingested tables must enter
// level 0. Every second ingestion then triggers a compaction of the whole base level, so
// ingestions must be few and large.
func (engineIngester) IngestLimits(isBusy bool) IngestLimits {
	if isBusy {
		return IngestLimits{MinBytes: 32 << 20, TargetBytes: 128 << 20, Wait: 8 * time.Second}
	}
	return IngestLimits{MinBytes: 2 << 20, TargetBytes: 16 << 20, Wait: time.Second}
}

// ingester returns the store as an Ingester, or nil if streams must use ordinary writes. A store
// with remote SSTables must use them. A stream marks some of its data for upload to the object
// store (see tiering.go), and only flushes and compactions separate the marked data from the rest.
func (st *objectStore) ingester() Ingester {
	if st.hasRemote {
		return nil
	}
	if s, isEngine := st.store.(EngineStore); isEngine {
		return engineIngester{s.DB}
	}
	s, _ := st.store.(Ingester)
	return s
}

// IngestLimits returns the limits for the next ingestion, or zeros if the replica cannot ingest.
// isBusy says whether LiveWrites has grown recently.
func (r *Replica) IngestLimits(isBusy bool) IngestLimits {
	if s := r.objects.ingester(); s != nil {
		return s.IngestLimits(isBusy)
	}
	return IngestLimits{}
}

// LiveWrites returns the number of objects written since Open, other than by streams.
func (r *Replica) LiveWrites() uint64 { return r.objects.written.Load() }

// countWrites counts n objects that w has written.
func (st *objectStore) countWrites(w *Work, n int) {
	if w.Job == JobMergePage || w.Job == JobRecoverRecords {
		st.streamed.Add(uint64(n))
	} else {
		st.written.Add(uint64(n))
	}
}

// engineIter implements StoreIter on an iterator of the engine, in ascending order.
type engineIter struct {
	it      *lsm.Iter
	started bool
}

func (e *engineIter) Next() bool {
	if !e.started {
		e.started = true
		return e.it.First()
	}
	return e.it.Next()
}

func (e *engineIter) Key() []byte { return e.it.Key() }

func (e *engineIter) Value() []byte { return e.it.Value() }

func (e *engineIter) Close() error { return e.it.Close() }

type reverseIter struct{ engineIter }

func (r *reverseIter) Next() bool {
	if !r.started {
		r.started = true
		return r.it.Last()
	}
	return r.it.Prev()
}

// HasKey reports whether the store contains key.
func HasKey(s Store, key []byte) (bool, error) {
	_, err := s.Get(nil, key)
	if errors.Is(err, lsm.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

// hasPrefix reports whether the store contains a key with the prefix.
func hasPrefix(s Store, prefix []byte) (bool, error) {
	it := s.Iter(prefix, PrefixEnd(prefix))
	return it.Next(), it.Close()
}

// IsVisible reports whether the batch for which Store.Apply returned err is visible to reads. State
// in memory must follow what is visible, even if ErrInDoubt says that it may not be durable.
func IsVisible(err error) bool { return err == nil || errors.Is(err, lsm.ErrInDoubt) }

// put applies a batch that writes one pair of metadata. It does not sync.
func put(s Store, key, value []byte) error {
	var b lsm.Batch
	b.Put(key, value)
	return applyMetadata(s, &b)
}

// remove applies a batch that deletes one key. It does not sync.
func remove(s Store, key []byte) error {
	var b lsm.Batch
	b.Delete(key)
	return s.Apply(&b)
}

// ApplySynced applies a batch of metadata and syncs the store.
func ApplySynced(s Store, b *lsm.Batch) error {
	if err := applyMetadata(s, b); err != nil {
		return err
	}
	return s.Sync(lsm.Sync)
}
