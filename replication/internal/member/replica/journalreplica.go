package replica

import (
	"bytes"
	"errors"
	"slices"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/feed"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// The Journal (journal.go) is a member's log of which keys have changed. A watcher, a client of the
// change feed, reads it, and scans all keys if it has missed entries. This file adds the journal
// entries to the writes of a member, and lists the keys for such a scan. Purging a tombstone and
// dropping a partition change no value, and have no entry.
//
// An entry names a key and, optionally, dots: the IDs of the writes that the change has added,
// which the watcher's read of the key must include. feed.NewChange derives them from the previous
// clock and the new siblings, and records none if both are nil. The entries of a scan have the time
// 0.
//
// A stream that stores a partition in bulk, as in a move, has a source; see StreamStep.Source.
// Instead of an entry for each key it writes a marker, one entry that refers watchers to the
// journal of that source.

// JournalOf returns the journal of a replica.
func JournalOf(r *Replica) *Journal { return &r.objects.journal }

// usesMarker reports whether the changes of w need no journal entries, because a marker replaces
// them. That holds for a stream with a source. It also holds for an acceptor that drops its
// records, because it is about to receive them again by a stream.
func (w *Work) usesMarker() bool { return w.hasSource() || w.Job == JobDropRecords }

// markStreamed writes a marker for each Work that stores a page of a stream with a source.
func (st *objectStore) markStreamed(wallMillis int64, all ...*Work) error {
	var markers []feed.Entry
	for _, w := range all {
		if w.hasSource() {
			var parts feed.Set
			parts.Add(w.Part)
			markers = append(markers, feed.NewMarker(wallMillis, w.stream.Source, parts))
		}
	}
	return st.journal.mark(markers...)
}

// applyChanges applies b, which holds the changes of w, together with their journal entries. The
// caller holds the partition's lock.
func (st *objectStore) applyChanges(w *Work, b *lsm.Batch, changes []change) error {
	// A fallback replica passes its writes on to the owners, which record them.
	if len(changes) == 0 || !st.journal.isRecording() || !st.retains(w.Part) {
		return st.applyFor(w, b)
	}

	// The marker replaces the entries of the changes, but the values still need their expiry
	// timers; see journalexpiry.go. noDeadline says that the age of the values is unknown.
	if w.usesMarker() {
		for i := range changes {
			st.journal.setTimers(changes[i].key, &changes[i].next, noDeadline)
		}
		return st.applyFor(w, b)
	}

	entries := make([]feed.Entry, 0, 1)
	for i := range changes {
		entries = st.appendEntries(entries, w.WallMillis, &changes[i])
	}

	staged := st.journal.Stage(b, entries)
	err := st.applyFor(w, b)
	st.journal.Finish(staged, IsVisible(err))
	for i := 0; i < len(changes) && IsVisible(err); i++ {
		st.journal.NoteWritten(changes[i].key, &changes[i].next)
	}
	return err
}

// appendEntries appends the journal entries of a change. A transaction is acknowledged once its
// writes are listed in the partition's commit record (see package cas), before its keys are
// written. A change of that record therefore has an entry for each of those keys.
func (st *objectStore) appendEntries(dst []feed.Entry, wallMillis int64, c *change) []feed.Entry {
	if !cas.IsCommitKey(c.key) {
		if st.journal.Covers(c.key) {
			dst = append(dst, st.entryOf(wallMillis, c.key, c.old.Clock, &c.next))
		}
		return dst
	}
	rec, _ := cas.RecordOf(c.next)
	commit, _ := cas.DecodeCommit(rec.Value) // checkCommit has decoded it
	if len(commit.Intents) > 0 {
		// Every record repeats a waiting intent, which may be large. Its first entries suffice,
		// because a watcher's read waits for it.
		old, _ := cas.RecordOf(c.old)
		before, _ := cas.DecodeCommit(old.Value)
		commit.Intents = slices.DeleteFunc(commit.Intents, func(in cas.Intent) bool {
			isSame := func(b cas.Intent) bool { return b.ID == in.ID }
			return slices.ContainsFunc(before.Intents, isSame)
		})
	}
	for _, w := range commit.Writes() {
		if st.journal.Covers(w.Key) {
			dst = append(dst, feed.NewChange(wallMillis, w.Key, nil, nil))
		}
	}
	return dst
}

// entryOf returns the journal entry for a new object of key. It names the dots that the change has
// added, which a watcher's read must then include. The entry of a Paxos record names none.
func (st *objectStore) entryOf(wallMillis int64, key []byte, old version.Clock,
	next *version.Object) feed.Entry {
	if st.isPaxos(key) {
		return feed.NewChange(wallMillis, key, nil, nil)
	}
	added := next.Siblings
	if next.LastExpiryChange() != 0 { // the dot of such a change is only in the clock
		added = nil
		for _, dot := range next.Clock.Writes() {
			added = append(added, version.Sibling{Dot: dot})
		}
	}
	return feed.NewChange(wallMillis, key, old, added)
}

// applyTouched applies b, which adds no values, with an entry for each of the keys. It serves the
// purge of expired values (expiry.go) and the retargeting of hints (hintretarget.go). These entries
// name no dots, so any read of the key satisfies a watcher. The caller holds the partition's lock.
func (st *objectStore) applyTouched(b *lsm.Batch, wallMillis int64, keys []Entry) error {
	var entries []feed.Entry
	for i := 0; i < len(keys) && st.journal.isRecording(); i++ {
		if st.journal.Covers(keys[i].Key) {
			entries = append(entries, feed.NewChange(wallMillis, keys[i].Key, nil, nil))
		}
	}
	staged := st.journal.Stage(b, entries)
	err := applyMetadata(st.store, b)
	st.journal.Finish(staged, IsVisible(err))
	return err
}

// RecordExpiries calls Journal.RecordExpiries for the objects of a replica.
func RecordExpiries(r *Replica, c ExpiryClock) (hasMore bool, err error) {
	return r.objects.journal.RecordExpiries(c, func(key []byte) version.Object {
		part := ring.PartitionOf(key)
		data, err := GetLocal(r.objects.store, DataKey(part, key))
		o, _, _ := decodeStored(data, err, part, key)
		return o
	})
}

// These limit the work of one page of a scan.
const (
	maxListedPartitions       = 256
	maxListedRemotePartitions = 16
	MaxListedReadBytes        = 8 << 20
)

// ListKeys adds the keys of a watcher's scan to p, from the partitions that the replica owns. A
// watcher scans the keys when it starts, and after a gap. A partition that cannot be read is added
// to p.Incomplete. If the page is full, p.ListNext is where the next one starts.
func ListKeys(replica *Replica, r *PageRequest, p *feed.Page) {
	st := &replica.objects
	l := keyLister{objects: st, request: r}
	left := maxListedPartitions
	if st.hasRemote {
		left = maxListedRemotePartitions
	}

	first, from := r.ScanFrom.Split()
	for part := range r.Scanning.All() {
		if part < first || !st.placement.Load().Owns(st.self, part) || p.Incomplete.Has(part) {
			continue
		}

		if part > first {
			from = nil
		}
		if left == 0 {
			p.ListNext = feed.NewScanKey(part, nil)
			break
		}

		left--
		next, err := l.listPartition(part, from)
		if err != nil {
			p.Incomplete.Add(part)
		} else if next != nil {
			p.ListNext = feed.NewScanKey(part, next)
			break
		}
	}
	p.Listed = l.list.Entries
}

// keyLister lists the keys of one page.
type keyLister struct {
	objects *objectStore
	request *PageRequest
	list    PageList
	read    int // bytes of objects
}

// listPartition lists the keys of a partition, starting at the key in the argument from. If the
// page is full, it returns the first key that did not fit.
func (l *keyLister) listPartition(part ring.Partition, from []byte) (next []byte, err error) {
	prefix := l.request.Prefix
	lower := []byte(max(string(prefix), string(from)))
	committed, err := l.committedKeys(part, lower)
	if err != nil {
		return nil, err
	}

	// Merge two sorted lists: the stored objects, and the keys that the commit record writes.
	it := l.objects.store.Iter(dataSpan(part, lower, PrefixEnd(prefix)))
	for hasObject := it.Next(); hasObject || len(committed) > 0; {
		var e feed.Entry
		if !hasObject || (len(committed) > 0 &&
			bytes.Compare(committed[0], it.Key()[DataHeadBytes:]) < 0) {
			e = feed.NewChange(0, committed[0], nil, nil)
			committed = committed[1:]
		} else {
			key := bytes.Clone(it.Key()[DataHeadBytes:])
			o, _, err := decodeStored(it.Value(), nil, part, key)
			if err != nil {
				return nil, errors.Join(err, it.Close())
			}
			e = l.objects.entryOf(0, key, nil, &o)
			l.read += len(it.Value())
			committed = withoutFirst(committed, key)
			hasObject = it.Next()
		}

		hasReadEnough := l.read > MaxListedReadBytes && len(l.list.Entries) > 0
		if hasReadEnough || !l.list.Add(l.request, &e) {
			return e.Key, it.Close()
		}
	}

	return nil, it.Close()
}

// withoutFirst removes the first element of keys if it equals key.
func withoutFirst(keys [][]byte, key []byte) [][]byte {
	if len(keys) > 0 && bytes.Equal(keys[0], key) {
		return keys[1:]
	}
	return keys
}

// committedKeys returns, in order, the keys of the scan from lower on that the partition's commit
// record writes. They may have no object yet.
func (l *keyLister) committedKeys(part ring.Partition, lower []byte) ([][]byte, error) {
	prefix := l.request.Prefix
	if !l.objects.isPaxos(prefix) {
		return nil, nil
	}
	keys, err := l.objects.committedKeys(string(ring.BucketOf(prefix)), part)
	keys = slices.DeleteFunc(keys, func(key []byte) bool {
		return !bytes.HasPrefix(key, prefix) || bytes.Compare(key, lower) < 0
	})
	slices.SortFunc(keys, bytes.Compare)
	return keys, err
}
