package replica

import (
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Besides Replica.Do, there are two restricted ways to execute a Work:
//
//   - TryDo executes it inline, on the caller's goroutine, which saves the handover to a worker. It
//     sets Work.noWait. Each step that would block then fails with errWouldWait before it has any
//     effect, and the caller passes the Work to a worker.
//   - DoSmall may block, but sets Work.onlySmall. Reading a large object then fails with a
//     *lsm.LimitError, so that the caller can first reserve memory for it.
//
// The functions lockFor, readFor and applyFor lock, read and write as these flags require.

// MaxInlineBytes is the size above which an object or a write is large. It limits a write that is
// executed inline, while other requests on the same network stream wait. It also limits the memory
// that a pooled batch retains.
const MaxInlineBytes = 64 << 10

// errWouldWait is the result of non-blocking work that would have to block.
var errWouldWait = errors.New("the storage operation would block")

// TryDo is the non-blocking form of Do, for work that takes microseconds: reads of data in memory,
// and small writes that wait for neither the partition lock nor the engine. For any other work it
// does nothing, and done is false. As for Do, sync reports whether the store must be synced.
func (r *Replica) TryDo(w *Work) (sync, done bool) {
	w.isUncached = false
	if r.refuseIfStalled(w) {
		return false, true
	}

	switch w.Kind {
	case WorkRead, WorkProbe: // its size is not known yet; the store declines a large object
	case WorkPaxos:
		if len(w.Question.Request.Record.Value) > MaxInlineBytes {
			return false, false
		}
	case WorkUpdate, WorkMerge:
		if len(w.Targets) > 0 || w.MinBytes() > MaxInlineBytes {
			return false, false // hints need further reads and writes
		}
	default:
		return false, false
	}

	w.noWait = true
	sync = r.Do(w)
	w.noWait = false
	return sync, w.Result.Err != errWouldWait
}

// IsUncached reports whether TryDo has declined w because it could not read an object from memory.
func IsUncached(w *Work) bool { return w.isUncached }

// Prefetch reads the small objects of all Work from the local disk into the cache, with overlapping
// reads. TryDo then usually succeeds.
func Prefetch(db *lsm.DB, all []*Work) {
	const usualKeyBytes = 64
	names := make([][]byte, 0, len(all))
	buffer := make([]byte, 0, len(all)*usualKeyBytes)
	add := func(part ring.Partition, key []byte) {
		at := len(buffer)
		buffer = AppendDataKey(buffer, part, key)
		names = append(names, buffer[at:])
	}
	for _, w := range all {
		if list := w.probes; list != nil {
			list.needsPrefetch, list.isPrefetched = false, true
			for i := range list.all {
				add(list.all[i].Part, list.all[i].Key)
			}
			continue
		}
		for i := range w.NumKeys() {
			add(w.Part, w.KeyAt(i).Key)
		}
	}
	db.Hooks().Prefetch(names, MaxInlineBytes)
}

// DoSmall is like Replica.Do, unless w reads or writes large objects. It then does nothing, and
// returns their size, so that the caller can reserve memory before it calls Do.
func DoSmall(r *Replica, w *Work) (sync bool, largeBytes int) {
	switch w.Kind {
	case WorkScan, WorkScanDigest: // the sizes are unknown in advance, so this is a fixed estimate
		return false, wire.MaxObjectValueBytes / 2
	case WorkRead, WorkPaxos, WorkUpdate, WorkMerge:
		if n := PayloadBytes(w); n > MaxInlineBytes {
			return false, n
		}
		w.onlySmall = true
	}
	sync = r.Do(w)
	w.onlySmall = false
	if large, isLarge := w.Result.Err.(*lsm.LimitError); isLarge {
		return false, large.Bytes
	}
	return sync, 0
}

// PayloadBytes returns the size of the values that w writes.
func PayloadBytes(w *Work) int {
	if w.Kind == WorkPaxos {
		return len(w.Question.Request.Record.Value)
	}
	return w.MinBytes()
}

// ReadBytes returns the size of the result of w, if w has read one key for a request.
func ReadBytes(w *Work) (size int, isRead bool) {
	if w.Kind == WorkPaxos {
		return len(w.Question.Response.Record.Value), w.Question.Request.Kind == cas.Learn
	}
	return len(w.Result.Encoded), w.Kind == WorkRead
}

// SetReserved records how many bytes the program that executes w has reserved for it, and returns
// the previous number.
func SetReserved(w *Work, n int) (previous int) {
	if invariants.Enabled {
		invariants.Assert(n == 0 || w.reserved == 0, "a reservation is returned before the next")
	}
	previous = w.reserved
	w.reserved = n
	return previous
}

// ReadSmall is like Replica.Read, but fails for a large object.
func ReadSmall(r *Replica, part ring.Partition, key []byte) (version.Object, error) {
	o, _, err := r.objects.readSmall(part, key)
	return o, err
}

// readSmall is like read, but fails with a *lsm.LimitError for a large object in the engine.
func (st *objectStore) readSmall(part ring.Partition, key []byte) (version.Object, []byte, error) {
	s, isEngine := st.store.(EngineStore)
	if !isEngine {
		return st.read(part, key)
	}
	data, err := s.DB.Hooks().GetAtMost(nil, DataKey(part, key), MaxInlineBytes)
	return decodeStored(data, err, part, key)
}

// lockFor locks the partition that w writes. It fails if w is stale, which means that the replicas
// of the partition have changed since w was created. Non-blocking work also fails if the lock is
// held. Other work first prefetches its keys, and fails if one is in an unreachable object store.
// After an error the partition is not locked.
func (st *objectStore) lockFor(w *Work) (*partition, error) {
	p := &st.parts[w.Part]
	if !w.noWait {
		if err := st.prefetchKeys(w); err != nil {
			return nil, err
		}
		p.mu.Lock()
	} else if !p.mu.TryLock() {
		return nil, errWouldWait
	}
	if st.isStale(w) {
		p.mu.Unlock()
		return nil, ErrStale
	}
	return p, nil
}

// prefetchKeys prefetches the objects of w, or their stubs if w uses stubs. A stub is an object
// without the bytes of its values, which stays on the local disk when the object moves to an object
// store. If w may read only small objects, prefetchKeys returns a *lsm.LimitError with the total
// size of the large ones.
func (st *objectStore) prefetchKeys(w *Work) error {
	fetch := st.prefetch
	if w.useStubs {
		fetch = st.prefetchStub
	} else if w.onlySmall {
		fetch = st.prefetchSmall
	}

	largeBytes := 0
	for i := range w.NumKeys() {
		err := fetch(w.Part, w.KeyAt(i).Key)
		if large, isLarge := err.(*lsm.LimitError); isLarge {
			largeBytes += large.Bytes
		} else if err != nil {
			return err
		}
	}

	if largeBytes > 0 {
		return &lsm.LimitError{Bytes: largeBytes}
	}
	return nil
}

// prefetch reads a key into the cache before its partition is locked, so that other writes to the
// partition do not wait for the disk or the object store. It fails only if the object store is
// unreachable; the read under the lock reports any other error.
func (st *objectStore) prefetch(part ring.Partition, key []byte) error {
	if len(key) == 0 {
		return nil
	}
	name := DataKey(part, key)
	if _, done, _ := st.store.TryGet(nil, name); done {
		return nil
	}
	if _, err := st.store.Get(nil, name); errors.Is(err, lsm.ErrTierAway) {
		return err
	}
	return nil
}

// prefetchSmall is like prefetch, but also fails for a large object.
func (st *objectStore) prefetchSmall(part ring.Partition, key []byte) error {
	if len(key) == 0 {
		return nil
	}
	_, _, err := st.readSmall(part, key)
	if _, isLarge := err.(*lsm.LimitError); isLarge || errors.Is(err, lsm.ErrTierAway) {
		return err
	}
	return nil
}

// prefetchRemote is prefetch for background work. It does nothing if all data is local, so that
// each object is read only once.
func (st *objectStore) prefetchRemote(part ring.Partition, key []byte) error {
	if !st.hasRemote {
		return nil
	}
	return st.prefetch(part, key)
}

func (st *objectStore) prefetchAllRemote(part ring.Partition, entries []Entry) error {
	for _, e := range entries {
		if err := st.prefetchRemote(part, e.Key); err != nil {
			return err
		}
	}
	return nil
}

// readFor reads the object of one key of w, without blocking if w must not block.
func (st *objectStore) readFor(w *Work, key []byte) (version.Object, []byte, error) {
	if w.onlySmall && w.Kind == WorkRead {
		return st.readSmall(w.Part, key)
	}
	if !w.noWait {
		return st.read(w.Part, key)
	}
	data, err := st.tryGet(w, key)
	return decodeStoredIn(w.scratch.arena(), data, err, w.Part, key)
}

// tryGet returns the encoded object of one key of w, or errWouldWait if reading it would block.
func (st *objectStore) tryGet(w *Work, key []byte) ([]byte, error) {
	name := AppendDataKey(w.scratch.alloc(DataHeadBytes+len(key)), w.Part, key)
	data, done, err := w.scratch.tryGet(st.store, name)
	if !done {
		w.isUncached = true
		return nil, errWouldWait
	}
	return data, err
}

// tryReadDigest sets the digest of w.Key without blocking. Most objects are hashed as stored, and
// need not be decoded. A corrupt encoding is still detected: its digest differs from those of the
// other replicas, so the coordinator requests the object, which is then decoded.
func (st *objectStore) tryReadDigest(w *Work) error {
	data, err := st.tryGet(w, w.Key)
	if err == nil && len(data) > 0 && !version.MayExpire(data) {
		w.Result.Digest = version.DigestOf(data)
		return nil
	}
	o, _, err := decodeStoredIn(w.scratch.arena(), data, err, w.Part, w.Key)
	w.Result.Digest = o.Digest()
	return err
}

// applyFor applies b, without blocking if w must not block.
func (st *objectStore) applyFor(w *Work, b *lsm.Batch) error {
	if !w.noWait {
		return st.store.Apply(b)
	}
	if b.Bytes() > MaxInlineBytes {
		return errWouldWait
	}
	done, err := st.store.TryApply(b)
	if !done {
		return errWouldWait
	}
	return err
}
