package replica

import (
	"math"
	"testing"

	"kvd/replication/internal/cas"
	"kvd/replication/version"
)

// builtReplica returns a replica with a Merkle tree and three objects in partition 0.
func builtReplica(t *testing.T) (*Replica, *stepStore) {
	r, store := expiredPartition(t, 3, 10)
	if err := r.buildTree(&Work{}, 0); err != nil {
		t.Fatal(err)
	}
	return r, store
}

// firstPage reads partition 0 for a coordinator whose page has the given summary.
func firstPage(t *testing.T, r *Replica, summary []byte) *EncodedPage {
	s := &Span{Wanted: []SpanItem{{Epoch: math.MaxUint64, Data: summary}}, MaxKeys: 10, MaxBytes: PageBytes}
	w := NewSpanWork(r, s, 0)
	if r.Do(w); w.Result.Err != nil {
		t.Fatal(w.Result.Err)
	}
	return &s.Pages[0]
}

func addObject(r *Replica) {
	s := version.Sibling{Dot: version.Dot{Actor: version.MakeActor(2, 1), Seq: 1}, Stamp: 1}
	r.Do(&Work{Kind: WorkMerge, Key: []byte("new"), Epoch: math.MaxUint64,
		Object: version.Object{}.Update(nil, s, version.KeepSiblings)})
}

func TestReplicaWithTheSameRootReadsNothing(t *testing.T) {
	coordinator, _ := builtReplica(t)
	page := firstPage(t, coordinator, nil)
	peer, store := builtReplica(t)
	check := func(when string, withRoot, wantsRead, wantsMatch bool) {
		store.entries = 0
		summary := page.AppendSummary(nil, withRoot)
		matches := firstPage(t, peer, summary).Matches(summary)
		if matches != wantsMatch || (store.entries > 0) != wantsRead {
			t.Errorf("%s: match %v after %d entries", when, matches, store.entries)
		}
	}
	check("equal", true, false, true)
	check("for version 1.2", false, true, true)

	// The objects of a write are visible before the tree has them.
	p := peer.objects.lock(0)
	check("during a write", true, true, true)
	p.mu.Unlock()

	addObject(peer)
	check("after a write", true, true, false)
}

// writingStore makes a write just before it opens an iterator.
type writingStore struct {
	Store
	write func()
}

func (s writingStore) Iter(lower, upper []byte) StoreIter {
	s.write()
	return s.Store.Iter(lower, upper)
}

// A peer would confirm the page without having the write, and a later scan could then miss it.
func TestPageWithALaterWriteHasNoRoot(t *testing.T) {
	coordinator, store := builtReplica(t)
	store.Store = writingStore{store.Store, func() { addObject(coordinator) }}
	summary := firstPage(t, coordinator, nil).AppendSummary(nil, true)

	peer, _ := builtReplica(t)
	if firstPage(t, peer, summary).Matches(summary) {
		t.Error("a replica that lacks an object confirms the page")
	}
}

func TestSpanNoticesThatTheCommitRecordHasChanged(t *testing.T) {
	r, store := builtReplica(t)
	read := func() cas.At {
		s := &Span{Wanted: []SpanItem{{Epoch: math.MaxUint64}}, Lower: []byte("x"), MaxKeys: 10,
			MaxBytes: PageBytes, WithCommits: true}
		r.Do(NewSpanWork(r, s, 0))
		page, _ := DecodeSpanPage(s.Pages[0].Data)
		return page.Commit.At
	}
	read()
	store.entries = 0
	addObject(r)
	written := store.entries
	if read(); store.entries > written {
		t.Error("the record is read again after a write of another key")
	}

	record := cas.Record{At: 7, Version: 7, Deleted: true}
	w := RecoverRecords([]Entry{{Key: cas.CommitKey(0), Object: record.Object().AppendTo(nil)}})
	w.Epoch = math.MaxUint64
	if r.Do(w); w.Result.Err != nil {
		t.Fatal(w.Result.Err)
	}
	if at := read(); at != record.At {
		t.Errorf("the span has the commit record at %d", at)
	}
}
