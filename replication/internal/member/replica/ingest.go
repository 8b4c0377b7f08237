package replica

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"maps"
	"slices"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A partition stream copies objects from another node in pages. MergePage merges one page
// into the store with ordinary writes. IngestPages stores many pages as SSTables instead, so that
// their objects bypass the WAL, the memtable and most compactions. Both have the same result. An
// ingestion has three steps:
//
//  1. Without any lock, the pages are validated and written to tables as if no key existed here.
//  2. The partitions are locked. The few keys that do exist, mostly from live writes, are merged
//     with the streamed objects. The results, the corrections of the indexes, the Paxos promises,
//     the Merkle trees and the incarnations of the writers (see incarnation.go) go into an overlay,
//     a batch that overrides the tables.
//  3. The store commits the tables and the overlay atomically, and the partitions are unlocked.
//
// A page that is unusual in any way is left to MergePage, which also reports its errors.

const (
	// A page is ingested only if the local data in its key range is small: at most minLocalBytes,
	// or the fraction 1/localShare of the page. The reason is that this data is read while the
	// partitions are locked.
	minLocalBytes, localShare = 16 << 10, 8
	// maxTables limits the tables of objects, each of which is synced while the partitions are
	// locked.
	maxTables = 12
)

// errOutdated cancels an ingestion whose pages were validated for other replicas or bucket rules.
var errOutdated = errors.New("the topology changed during the ingestion")

// ingestion is the execution of one IngestPages.
type ingestion struct {
	*writer
	acceptor *acceptor
	work     *Work
	rules    string              // the bucket rules under which the pages were validated
	pages    []ingestedPage      // in key order, without overlaps
	parts    []*ingestedPart     // ascending
	expiry   map[uint32][]*Entry // the objects that expire, by minute and in key order
	arena    version.Arena
	dots     version.Clock   // one dot of each actor in the pages; see peerIncarnations
	locked   int             // parts[:locked] are locked
	learned  []version.Actor // the incarnations of peers that the overlay records as seen
}

// ingestedPage is a page that the ingestion has accepted.
type ingestedPage struct {
	*Work
	bytes int
	last  cas.At // highest position of its Paxos records
}

// ingestedPart is the effect of an ingestion on one partition.
type ingestedPart struct {
	part    ring.Partition
	change  ring.Tree // to be joined with the Merkle tree
	deleted [][]byte  // keys of the tombstones
	promise cas.AcceptorState
	commit  cas.Record // the commit record, if a page has it
	floors  *floorState
}

// IngestPages returns the job that stores pages, which are jobs from MergePage. It sets
// Result.Changed in those that it has durably stored. The others have had no visible effect.
func IngestPages(pages []*Work, done func(error)) *Work {
	run := func(r *Replica, w *Work) error { return r.ingestPages(w, pages) }
	return newJob(JobIngestPages, run, done)
}

func (r *Replica) ingestPages(w *Work, pages []*Work) error {
	wr := &r.writer
	if err := wr.objects.checkSpaceForRepair(); err != nil {
		return err
	}

	in := &ingestion{writer: wr, acceptor: &r.acceptor, work: w,
		rules: wr.objects.rules.Load().String(), expiry: make(map[uint32][]*Entry)}
	pages = slices.DeleteFunc(slices.Clone(pages), func(p *Work) bool {
		return len(p.Entries) == 0
	})
	slices.SortStableFunc(pages, func(a, b *Work) int {
		return cmp.Or(cmp.Compare(a.Part, b.Part),
			bytes.Compare(a.Entries[0].Key, b.Entries[0].Key))
	})
	for _, page := range pages {
		in.add(page)
	}

	if len(in.pages) == 0 {
		return nil
	}
	// The change feed learns of streamed data from a marker in the journal, which must be written
	// before that data; see Journal.mark.
	if err := wr.objects.markStreamed(w.WallMillis, pages...); err != nil {
		return err
	}
	defer in.unlock()

	switch err := wr.objects.ingester().Ingest(in.writeTables, in.writeOverlay); {
	case errors.Is(err, errOutdated): // nothing was stored; the pages are left to MergePage
		return nil
	case err != nil:
		return err
	}
	in.commit()
	return nil
}

// add adds the next page to the ingestion, unless it must be left to MergePage.
func (in *ingestion) add(page *Work) {
	size := 0
	for i := range page.Entries {
		size += len(page.Entries[i].Key) + len(page.Entries[i].Object) + MaxEntryOverhead
	}
	// A page is stale if the replicas of its partition have changed since it was requested.
	if in.objects.isStale(page) || !in.isSparse(page, size) {
		return
	}

	// Validate the objects and compute their effect. Nothing is added to the ingestion until the
	// whole page has passed.
	part := &ingestedPart{part: page.Part}
	previous := []byte(nil) // keys must ascend, also from one page to the next
	isKnown := len(in.parts) > 0 && in.parts[len(in.parts)-1].part == page.Part
	if isKnown {
		previous = in.pages[len(in.pages)-1].lastKey()
	}

	expiry := map[uint32][]*Entry{}
	dots := in.dots
	last := cas.At(0)
	for i := range page.Entries {
		in.work.yield()
		in.arena.Reset()
		e := &page.Entries[i]
		o, err := in.arena.DecodeObject(e.Object)
		if err != nil || !o.Fits() || bytes.Compare(e.Key, previous) <= 0 ||
			!in.accepts(page, e.Key, o) {
			return
		}

		previous = e.Key
		// The old hash is 0, because the object is treated as new; mergeObject corrects that.
		part.change.Update(ring.LeafOf(ring.KeyHash(e.Key)), 0,
			ring.EntryHash(e.Key, digestOf(&o, e.Object)))
		if minute := ExpiryMinute(o.NextExpiry()); minute > 0 {
			expiry[minute] = append(expiry[minute], e)
			in.objects.journal.setTimers(e.Key, &o, noDeadline) // see journalexpiry.go
		}
		if isPurgeable(e.Key, &o) {
			part.deleted = append(part.deleted, e.Key)
		}

		if rec, isRecord := cas.RecordOf(o); isRecord {
			last = max(last, rec.At)
			if cas.IsCommitKey(e.Key) {
				part.commit = rec
			}
			continue
		}

		for _, d := range o.Clock.Writes() {
			d.Seq = 1 // only the actor matters
			if !dots.Covers(d) {
				dots = dots.With(d)
			}
		}
	}

	in.pages = append(in.pages, ingestedPage{page, size, last})
	in.dots = dots
	for minute, entries := range expiry {
		in.expiry[minute] = append(in.expiry[minute], entries...)
	}
	if !isKnown {
		in.parts = append(in.parts, part)
		return
	}

	known := in.parts[len(in.parts)-1]
	known.change.Join(&part.change)
	known.deleted = append(known.deleted, part.deleted...)
	if part.commit.At != 0 {
		known.commit = part.commit
	}
}

// accepts reports whether a streamed object can be stored as it is, provided that its key is new.
func (in *ingestion) accepts(page *Work, key []byte, o version.Object) bool {
	rules := rulesOf(in.objects.policy(key))
	if !rules.paxos {
		return rules.merges
	}
	rec, isRecord := cas.RecordOf(o)
	return isRecord && adoptsSenderState(page) && in.objects.checkCommit(key, &rec) == nil
}

// adoptsSenderState reports whether a page belongs to a move or a recovery, in which the acceptor
// takes over the sender's records and its promise. In a repair it does not.
func adoptsSenderState(page *Work) bool {
	flags := StreamOf(page).Flags
	return flags.Has(WithRecords) && !flags.Has(ForRepair)
}

func (w *Work) lastKey() []byte { return w.Entries[len(w.Entries)-1].Key }

// localObjects returns an iterator over the stored objects from the first to the last key of page.
func (in *ingestion) localObjects(page *Work) StoreIter {
	return in.objects.store.Iter(DataKey(page.Part, page.Entries[0].Key),
		append(DataKey(page.Part, page.lastKey()), 0))
}

// isSparse reports whether the store has little data in the key range of a page of size bytes.
func (in *ingestion) isSparse(page *Work, size int) bool {
	it := in.localObjects(page)
	left := max(minLocalBytes, size/localShare)
	for left >= 0 && it.Next() {
		left -= len(it.Key()) + len(it.Value()) + MaxEntryOverhead
	}
	return it.Close() == nil && left >= 0
}

// writeTables writes the objects and their entries of the expiry index. Once a call of t has
// failed, all later calls fail too, so it suffices to check the last error of each page.
func (in *ingestion) writeTables(t TableWriter) (err error) {
	var key []byte
	for i, isLast := range in.tableEnds() {
		page := in.pages[i]
		for j := range page.Entries {
			key = AppendDataKey(key[:0], page.Part, page.Entries[j].Key)
			err = t.Put(key, page.Entries[j].Object)
			in.work.yield()
		}
		if isLast {
			err = t.EndTable()
		}
		if err != nil {
			return err
		}
	}

	for _, minute := range slices.Sorted(maps.Keys(in.expiry)) {
		for _, e := range in.expiry[minute] {
			err = t.Put(ExpiryKey(minute, e.Part, e.Key), nil)
			in.work.yield()
		}
	}
	return err
}

// tableEnds reports for each page whether a table ends with it. Between two pages there may be keys
// that this node has or will receive. A table that spanned them would overlap other tables and have
// to be compacted, so it ends there. If that gives too many tables, small ones are combined.
func (in *ingestion) tableEnds() []bool {
	ends := make([]bool, len(in.pages))
	tables := 0
	total := 0
	for i, page := range in.pages {
		ends[i] = i == len(in.pages)-1 || !in.areAdjacent(page.Work, in.pages[i+1].Work)
		total += page.bytes
		if ends[i] {
			tables++
		}
	}

	if tables <= maxTables {
		return ends
	}

	size := 0
	for i, page := range in.pages[:len(in.pages)-1] {
		size += page.bytes
		ends[i] = ends[i] && size >= total/maxTables
		if ends[i] {
			size = 0
		}
	}
	return ends
}

// areAdjacent reports whether no other page can belong between a and b.
func (in *ingestion) areAdjacent(a, b *Work) bool {
	if a.Part == b.Part {
		return bytes.Equal(a.Upper, b.Lower)
	}
	place := in.objects.placement.Load()
	// No partition between the two may be one that this node replicates or is about to receive. In
	// addition, a must end its partition and b must begin its own.
	for part := a.Part + 1; part < b.Part; part++ {
		if o := place.Move(part); place.Writes(in.objects.self, part) ||
			(o != nil && slices.Contains(o.To, in.objects.self)) {
			return false
		}
	}
	return len(a.Upper) == 0 && len(b.Lower) == 0
}

// writeOverlay locks the partitions, and adds to b everything that depends on their state. This
// cannot deadlock: only an ingestion waits for the lock of a partition while it holds another, and
// it acquires them in ascending order.
func (in *ingestion) writeOverlay(b *lsm.Batch) error {
	for ; in.locked < len(in.parts); in.locked++ {
		in.objects.lock(in.parts[in.locked].part)
	}
	if in.objects.rules.Load().String() != in.rules {
		return errOutdated
	}

	pages := in.pages
	for _, p := range in.parts {
		if in.objects.collectsTombstones(p.part) {
			for _, key := range p.deleted {
				in.objects.indexTombstone(b, p.part, key)
			}
		}

		p.promise = in.acceptor.parts[p.part].promise
		for ; len(pages) > 0 && pages[0].Part == p.part; pages = pages[1:] {
			if in.objects.isStale(pages[0].Work) {
				return errOutdated
			}
			if err := in.mergeLocal(b, p, pages[0].Work); err != nil {
				return err
			}
			if adoptsSenderState(pages[0].Work) {
				p.promise.MergeFrom(pages[0].stream.Header.Promise, pages[0].last)
				in.acceptor.putPromise(b, p.part, &p.promise)
			}
		}

		in.stageTree(b, p)
		// An ingested commit record may bring new floors; see floor.go.
		p.floors = in.objects.floorsOf(p.part).afterIngestion(&p.commit)
		in.objects.stageFloors(b, p.part, p.floors)
	}
	in.learned = in.stageIncarnations(b, in.dots)
	return nil
}

// mergeLocal merges the objects of a page with the stored objects that have the same keys.
func (in *ingestion) mergeLocal(b *lsm.Batch, p *ingestedPart, page *Work) (err error) {
	it := in.localObjects(page)
	for err == nil && it.Next() {
		i, isStreamed := slices.BinarySearchFunc(page.Entries, it.Key()[DataHeadBytes:],
			func(e Entry, key []byte) int { return bytes.Compare(e.Key, key) })
		if isStreamed {
			err = in.mergeObject(b, p, &page.Entries[i], it.Value())
		}
	}
	return errors.Join(err, it.Close())
}

// mergeObject replaces both a streamed object and the stored one with their merge.
func (in *ingestion) mergeObject(b *lsm.Batch, p *ingestedPart, e *Entry, stored []byte) error {
	old, _, err := decodeStored(stored, nil, p.part, e.Key)
	if err != nil {
		return err
	}
	if _, isRecord := cas.RecordOf(old); !isRecord && in.objects.isPaxos(e.Key) {
		return errOutdated // only MergePage can merge this; see legacyobject.go
	}

	theirs, _ := version.DecodeObject(e.Object) // add has validated it
	next := version.Merge(old, theirs, in.objects.policy(e.Key))
	if cas.IsCommitKey(e.Key) {
		p.commit, _ = cas.RecordOf(next)
		p.commit.Value = bytes.Clone(p.commit.Value) // it may belong to the iterator
	}
	if !next.Fits() {
		return wire.ErrTooManySiblings
	}

	// The indexes and the tree already account for the stored object, and add has accounted for the
	// streamed one as if it were new. Both are replaced by the merged object, so there are two
	// updates of each. The tree must count the merged object only once, so its second update only
	// removes the stored one.
	b.Put(DataKey(p.part, e.Key), next.AppendTo(nil))
	in.objects.updateIndexes(b, p.part, e.Key, &theirs, &next)
	in.objects.updateIndexes(b, p.part, e.Key, &old, &next)
	leaf := ring.LeafOf(ring.KeyHash(e.Key))
	p.change.Update(leaf, EntryHashOf(e.Key, &theirs), EntryHashOf(e.Key, &next))
	p.change.Update(leaf, EntryHashOf(e.Key, &old), 0)
	return nil
}

// stageTree adds the new Merkle tree of a partition to b, if that tree is persisted.
func (in *ingestion) stageTree(b *lsm.Batch, p *ingestedPart) {
	s := &in.trees.parts[p.part]
	if !s.persisted {
		return
	}
	tree := p.change
	if s.tree != nil {
		tree.Join(s.tree)
	}
	in.trees.deleteStored(b, p.part)
	b.Put(TreeKey(p.part),
		ring.AppendLeaves(binary.BigEndian.AppendUint32(nil, in.trees.since), tree.Leaves()))
}

// commit updates the state in memory after the ingestion has become visible.
func (in *ingestion) commit() {
	in.peers.learn(in.learned)
	for _, p := range in.parts {
		in.acceptor.parts[p.part].update(p.promise)
		in.objects.parts[p.part].floors.Store(p.floors)
		if p.commit.At != 0 {
			in.acceptor.parts[p.part].noteCommit(&p.commit)
		}

		s := &in.trees.parts[p.part]
		s.mu.Lock()
		s.changedAt = in.work.WallMillis
		s.rootValid = false
		s.isUnused = false
		if s.tracked {
			s.tree = cmp.Or(s.tree, new(ring.Tree))
			s.tree.Join(&p.change)
		}
		s.mu.Unlock()
	}

	for _, page := range in.pages {
		page.Result.Changed = true
		in.objects.countWrites(page.Work, len(page.Entries))
	}
}

func (in *ingestion) unlock() {
	for _, p := range in.parts[:in.locked] {
		in.objects.parts[p.part].mu.Unlock()
	}
}
