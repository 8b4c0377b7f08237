package replica

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"

	"kvd/lsm"
	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// An expired value is invisible immediately, because the coordinator of a read checks its own
// clock. Each replica purges the value's bytes later, once the clocks of all members have passed
// the expiry time. An object without any remaining value is then a tombstone, and is
// garbage-collected like any other.
//
// A sweep is one pass that purges the values that are due. It finds them through an index by
// minute. An object has one entry, for the first of its values to expire, which is written and
// removed in the same batch as the object. Values that never expire, or have not expired yet,
// therefore cost the sweep nothing.
//
//	'x' minute u32, partition u16, key   nothing
//
// Numbers are big endian. The minute is the expiry time in Unix minutes, rounded up. For example,
// key "k" of partition 5, which expires at Unix time 1 s:
//
//	78 00000001 0005 6b
const (
	ExpiryPrefix    = 'x'
	ExpiryHeadBytes = 7
	MinuteMillis    = 60_000

	maxCursorEntries, maxCursorBytes = 128 << 10, 4 << 20 // per read of the index
	// comparisonsPerStep is the number of key comparisons between yields while entries are sorted.
	comparisonsPerStep = 256
	// maxSweepLag is how long a sweep may take, in milliseconds, before it is overdue.
	maxSweepLag = MinuteMillis
)

// ExpiryMinute returns the index minute of an expiry time in Unix milliseconds, or 0 for never.
func ExpiryMinute(millis uint64) uint32 {
	if millis == 0 {
		return 0
	}
	return uint32((millis-1)/MinuteMillis + 1)
}

// ExpiryKey returns the storage key of an entry in the expiry index.
func ExpiryKey(minute uint32, part ring.Partition, key []byte) []byte {
	k := append(make([]byte, 0, ExpiryHeadBytes+len(key)), ExpiryPrefix)
	k = binary.BigEndian.AppendUint32(k, minute)
	k = binary.BigEndian.AppendUint16(k, uint16(part))
	return append(k, key...)
}

// indexExpiry adds to b the change of the expiry index that follows from replacing old with next.
func indexExpiry(b *lsm.Batch, part ring.Partition, key []byte, old, next *version.Object) {
	was, is := ExpiryMinute(old.NextExpiry()), ExpiryMinute(next.NextExpiry())
	if was == is {
		return
	}
	if was > 0 {
		b.Delete(ExpiryKey(was, part, key))
	}
	if is > 0 {
		b.Put(ExpiryKey(is, part, key), nil)
	}
}

// ExpiryCursor walks the expiry index up to a wall clock time. It reads many entries at once,
// because iterators are expensive. Each one makes the engine sort its memtable, a step that cannot
// yield to requests. Frequent ones make the engine keep the memtable sorted, which slows down all
// writes.
type ExpiryCursor struct {
	Until           int64    // Unix milliseconds
	entries         [][]byte // index keys that were read but not yet returned
	next            []byte   // start of the next read; nil at the end
	byKey           bool     // objects are stored in key order (standalone)
	tierUnreachable bool     // a read from the object store has failed; do not retry
	isOverdue       bool
}

// NewExpiryCursor returns a cursor over the values that have expired by until, in Unix
// milliseconds. byKey is true for a standalone node, which stores objects in key order.
func NewExpiryCursor(until int64, byKey bool) *ExpiryCursor {
	return &ExpiryCursor{Until: until, next: []byte{ExpiryPrefix}, byKey: byKey}
}

// IsDone reports whether the cursor has returned all entries.
func (c *ExpiryCursor) IsDone() bool { return len(c.entries) == 0 && c.next == nil }

// Observe tells the cursor the current time, in Unix milliseconds.
func (c *ExpiryCursor) Observe(now int64) { c.isOverdue = now-c.Until >= maxSweepLag }

// IsOverdue reports whether the sweep has taken so long that the next one is due. Values may then
// be expiring faster than they are purged.
func (c *ExpiryCursor) IsOverdue() bool { return c.isOverdue }

// NextEntries returns up to limit index keys, in the storage order of their objects. It calls yield
// between the steps of reading the index.
func (c *ExpiryCursor) NextEntries(store Store, limit int, yield func()) ([][]byte, error) {
	if len(c.entries) == 0 && c.next != nil {
		if err := c.read(store, yield); err != nil {
			return nil, err
		}
	}
	n := min(limit, len(c.entries))
	taken := c.entries[:n]
	c.entries = c.entries[n:]
	return taken, nil
}

// read replaces c.entries with the next part of the index, and advances c.next.
func (c *ExpiryCursor) read(store Store, yield func()) error {
	it := store.Iter(c.next, ExpiryKey(uint32(max(c.Until, 0)/MinuteMillis)+1, 0, nil))
	var entries [][]byte
	var next []byte
	var mem Arena
	for bytes := 0; it.Next(); yield() {
		k := it.Key()
		if len(entries) == maxCursorEntries || bytes >= maxCursorBytes {
			next = append(next, k...)
			break
		}
		bytes += len(k)
		if len(k) > ExpiryHeadBytes {
			entries = append(entries, mem.Copy(k))
		}
	}

	err := it.Close()
	// Return the entries that precede an error first. The next read resumes directly after them,
	// and reports the error if it persists.
	if n := len(entries); err != nil && n > 0 {
		next = append(bytes.Clone(entries[n-1]), 0)
		err = nil
	}
	if err != nil {
		return err
	}

	// The index is ordered by minute and partition, but a standalone node stores its objects by
	// key. Visiting them in that order avoids one block read per object.
	if c.byKey {
		compared := 0
		slices.SortFunc(entries, func(a, b []byte) int {
			compared++
			if compared%comparisonsPerStep == 0 {
				yield()
			}
			return bytes.Compare(a[ExpiryHeadBytes:], b[ExpiryHeadBytes:])
		})
	}

	c.entries = entries
	c.next = next
	return nil
}

// Prefetch loads the object with the storage key name into the cache. It returns false if the
// object is in an unreachable object store. The caller then leaves it for the next sweep, so that
// it does not delay other objects.
func (c *ExpiryCursor) Prefetch(store Store, name []byte) bool {
	// The engine's GetHere reads the local disk, and declines only an object in the object store.
	// Other stores have only TryGet, which declines any read that would block.
	isLocal := false
	if engine, ok := store.(EngineStore); ok {
		_, isLocal, _ = engine.DB.Hooks().GetHere(nil, name)
	} else {
		_, isLocal, _ = store.TryGet(nil, name)
	}
	if !isLocal && !c.tierUnreachable {
		_, err := store.Get(nil, name)
		c.tierUnreachable = errors.Is(err, lsm.ErrTierAway)
		return !c.tierUnreachable
	}
	return isLocal
}

// PurgeExpired returns the job that purges the expired values of the next limit entries of due.
// done receives the number of purged objects, and the linearizable keys that have expired, which
// their leader must delete.
func PurgeExpired(due *ExpiryCursor, limit int,
	done func(purged int, linearizable []Entry, err error)) *Work {
	step := &expiryStep{due: due}
	run := func(r *Replica, w *Work) error { return r.objects.purgeExpired(w, step, limit) }
	w := newJob(JobPurgeExpired, run, nil)
	w.IsOverdue = due.IsOverdue()
	w.done = func(err error) { done(len(w.Result.Entries), step.linearizable, err) }
	return w
}

// expiryStep is the state of one PurgeExpired.
type expiryStep struct {
	due          *ExpiryCursor
	linearizable []Entry
}

// purgeExpired lists the objects that it purges in w.Result.Entries.
func (st *objectStore) purgeExpired(w *Work, step *expiryStep, limit int) error {
	entries, err := step.due.NextEntries(st.store, limit, w.yield)
	for err == nil && len(entries) > 0 {
		// Take the entries that share a minute and a partition, and thus a lock.
		n := 1
		head := entries[0][:ExpiryHeadBytes]
		for n < min(len(entries), lockedObjects) && bytes.HasPrefix(entries[n], head) {
			n++
		}

		chunk := entries[:n]
		entries = entries[n:]
		if st.hasRemote { // unreachable objects stay in the index
			part := DecodePartition(head[ExpiryHeadBytes-2:])
			chunk = slices.DeleteFunc(chunk, func(e []byte) bool {
				w.yield()
				return !step.due.Prefetch(st.store, DataKey(part, e[ExpiryHeadBytes:]))
			})
		}

		for ; err == nil && len(chunk) > 0; w.yield() {
			chunk, err = st.purgeExpiredChunk(w, step, chunk)
		}
	}

	return err
}

// purgeExpiredChunk purges the expired values of index entries that share a minute and a partition.
// It stops after maxStepBytes, and returns the remaining entries.
func (st *objectStore) purgeExpiredChunk(w *Work, step *expiryStep, entries [][]byte) (
	[][]byte, error) {
	head := entries[0][:ExpiryHeadBytes]
	minute := binary.BigEndian.Uint32(head[1:])
	part := DecodePartition(head[ExpiryHeadBytes-2:])
	p := st.lock(part)
	defer p.mu.Unlock()

	var b lsm.Batch
	var purged []Entry
	var name, data, object []byte
	for read := 0; len(entries) > 0 && read < maxStepBytes; read += len(data) {
		indexed := entries[0]
		entries = entries[1:]
		e := Entry{Part: part, Key: indexed[ExpiryHeadBytes:]}
		name = AppendDataKey(name[:0], part, e.Key)
		var err error
		data, err = st.store.Get(data[:0], name)
		old, _, err := decodeStored(data, err, part, e.Key)
		if err != nil {
			continue // a corrupt object must not block the others
		}

		isIndexed := ExpiryMinute(old.NextExpiry()) == minute
		// A Paxos record may change only by consensus, so it is reported instead of purged. A
		// legacy object is an ordinary value under a key that is now reserved; see legacyobject.go.
		if isIndexed && st.isPaxos(e.Key) && !IsLegacy(e.Key, old) {
			step.linearizable = append(step.linearizable, e) // the partition leader deletes it
			continue
		}
		if !isIndexed { // the key was overwritten or deleted
			b.Delete(indexed)
			continue
		}

		// Emptied removes the bytes of the expired values, and keeps their dots.
		next := old.Emptied(step.due.Until)
		if invariants.Enabled {
			invariants.Assert(next.Digest() == old.Digest(),
				"purging an expired value leaves the Merkle tree as it is")
		}
		object = next.AppendTo(object[:0])
		b.Put(name, object)
		st.updateIndexes(&b, part, e.Key, &old, &next)
		purged = append(purged, e)
	}

	if b.Len() == 0 {
		return entries, nil
	}

	err := st.applyTouched(&b, w.WallMillis, purged)
	if err == nil {
		w.Result.Entries = append(w.Result.Entries, purged...)
	}
	return entries, err
}
