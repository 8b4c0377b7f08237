package standalone

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/feed"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// changeFeed is the change feed of a standalone node. The node keeps a journal of the keys that
// have changed, which watchers read; see package feed. With one replica and no moves of partitions,
// the entries need only the key.
//
// The settings of the feeds are in the stateRecord (convertrecord.go). A release without a journal
// cannot decode a record with such settings, and refuses to write, so no change goes unrecorded.
// Store.conversion holds that record in memory. Although it is named for the conversion to a
// cluster (convert.go), every node uses its settings, and every write holds its lock.
//
// The journal is started in two steps. openFeed resumes recording the buckets that the journal
// recorded last. configureJournal makes it record those that the settings name, and must succeed
// before watchers are served.
type changeFeed struct {
	journal    replica.Journal
	waiting    atomic.Int64  // calls of AwaitJournal in progress
	configured chan struct{} // wakes RecordExpiries
	captures   captureState  // short recordings of writes, for mirrors; see capture.go

	mu           sync.Mutex // held while the journal is configured; acquired before Store.writes
	isConfigured bool       // the journal follows the settings, and is ready to serve
	disk         uint64     // the ID of the disk; set when the journal is configured
}

// openFeed resumes the journal. A program that only writes to the database need not call
// configureJournal afterwards. The journal may then omit the changes of a bucket that it did not
// record before, but the watchers of that bucket find a gap and start over.
func (s *Store) openFeed() {
	s.feed.configured = make(chan struct{}, 1)
	// Every write holds Store.writes, so locking it waits for the writes in progress.
	barrier := func() {
		s.writes.Lock()
		defer s.writes.Unlock()
	}
	// The wall clock makes positions increase even if the journal has been lost.
	err := s.feed.journal.Open(replica.EngineStore{DB: s.db}, uint32(time.Now().Unix()), barrier)
	// Watchers would miss the writes that are not recorded, so with a feed, an error fails all
	// writes.
	if len(s.buckets.settings.Feeds()) > 0 {
		s.writes.setErr(cmp.Or(s.writes.err, err))
	}
}

// stageJournal adds an entry to b for each object that b changes in a bucket with a feed. The
// caller holds Store.writes, and passes the result to finishJournal or Journal.Finish.
func (s *Store) stageJournal(b *lsm.Batch) replica.Staged {
	j := &s.feed.journal
	if !j.IsOn() {
		return replica.Staged{}
	}
	entries := make([]feed.Entry, 0, 1)
	now := time.Now().UnixMilli()
	b.Each(func(_ lsm.Kind, key, _ []byte) bool {
		if key[0] == objectPrefix && j.Covers(key[1:]) {
			entries = append(entries, feed.NewChange(now, key[1:], nil, nil))
		}
		return true
	})
	return j.Stage(b, entries)
}

// configureJournal makes the journal record the buckets that have a feed, unless it is configured
// already. The caller holds feed.mu.
func (s *Store) configureJournal() (err error) {
	f := &s.feed
	if f.isConfigured {
		return nil
	}

	f.disk, err = s.db.Hooks().DiskNumber()
	if err != nil {
		return err
	}

	buckets := slices.Sorted(maps.Keys(s.Settings().Feeds()))
	err = f.journal.Configure(replica.JournalConfig{Buckets: buckets, Disk: f.disk})
	f.isConfigured = err == nil
	select {
	case f.configured <- struct{}{}:
	default:
	}
	return err
}

// readyJournal configures the journal if necessary, and returns the disk ID.
func (s *Store) readyJournal() (disk uint64, err error) {
	s.feed.mu.Lock()
	defer s.feed.mu.Unlock()
	err = s.configureJournal()
	return s.feed.disk, err
}

// TrimJournal deletes the journal entries that no feed needs any more.
func (s *Store) TrimJournal() error {
	feeds := s.Settings().Feeds()
	if len(feeds) == 0 && !s.feed.journal.IsOn() {
		return nil
	}
	if _, err := s.readyJournal(); err != nil {
		return err
	}
	return s.feed.journal.Trim(time.Now().UnixMilli(), replica.Retention(feeds))
}

// finishJournal ends the write of a batch that stageJournal has seen, and tells the journal when
// its values expire.
func (s *Store) finishJournal(b *lsm.Batch, staged replica.Staged, isVisible bool) {
	j := &s.feed.journal
	j.Finish(staged, isVisible)
	if !isVisible || !j.IsOn() {
		return
	}
	b.Each(func(kind lsm.Kind, key, object []byte) bool {
		if kind == lsm.KindPut && key[0] == objectPrefix && j.Covers(key[1:]) {
			o, _ := decodeValues(object, key[1:]) // this process has encoded it
			j.NoteWritten(key[1:], &o)
		}
		return true
	})
}

// RecordExpiries adds journal entries for the values that expire, until ctx is done. It sleeps
// while there is no feed.
func (s *Store) RecordExpiries(ctx context.Context, clock func() replica.ExpiryClock) {
	read := func(key []byte) (o version.Object) {
		if b, err := replica.GetLocal(replica.EngineStore{DB: s.db}, s.lower(key)); err == nil {
			o, _ = s.decode(b, key)
		}
		return o
	}

	for ctx.Err() == nil {
		var next <-chan time.Time
		if j := &s.feed.journal; j.IsOn() {
			now := clock()
			if hasMore, _ := j.RecordExpiries(now, read); hasMore { // a failed step is repeated
				continue
			}
			next = time.After(now.NextSecond())
		}
		select {
		case <-ctx.Done():
		case <-s.feed.configured:
		case <-next:
		}
	}
}

// decodeFeedRequest decodes the request of a watcher, and readies the journal for it.
func (s *Store) decodeFeedRequest(prefix, body []byte) (*replica.PageRequest, uint64, error) {
	request, err := feed.DecodeRequest(body)
	if err != nil {
		return nil, 0, err
	}
	if err := feed.CheckFeed(prefix, s.Settings().Feeds()); err != nil {
		return nil, 0, err
	}
	disk, err := s.readyJournal()
	r := &replica.PageRequest{Request: request, Prefix: prefix}
	r.MaxEntries, r.MaxBytes = request.PageLimits()
	return r, disk, err
}

// AppendJournalResponse appends the response to a wire.KindJournal to dst.
func (s *Store) AppendJournalResponse(dst, prefix, body []byte) ([]byte, error) {
	r, disk, err := s.decodeFeedRequest(prefix, body)
	if err != nil {
		return dst, err
	}

	page, err := s.feed.journal.Page(r)
	if err == nil && !r.Scanning.IsEmpty() {
		err = s.listKeys(r, &page)
	}
	if err != nil {
		return dst, err
	}

	// Sync before responding. A power failure must not undo the position of the page, which would
	// look to the watcher as if the disk had been reverted to a snapshot. Nor may it bring back a
	// deleted key that the scan has not listed.
	if err := s.SyncReads(); err != nil {
		return dst, err
	}

	page.Layout = feed.StandaloneLayout.ID
	history := feed.History{Cluster: s.db.ID(), IsStandalone: true, Generation: disk,
		Policy: s.policy(prefix)}
	head := feed.Response{History: history, Millis: time.Now().UnixMilli(),
		Layout: feed.StandaloneLayout}
	return append(feed.AppendResponse(dst, &head, &r.Request), page.Encode()...), nil
}

// listKeys adds to p the keys for a watcher that scans, which means that it reads all existing
// keys.
func (s *Store) listKeys(r *replica.PageRequest, p *feed.Page) error {
	_, from := r.ScanFrom.Split()
	lower := []byte(max(string(r.Prefix), string(from)))
	it := s.db.NewIter(lsm.IterOptions{Lower: s.lower(lower),
		Upper: s.upper(replica.PrefixEnd(r.Prefix))})
	var list replica.PageList
	for ok, read := it.First(), 0; ok; ok = it.Next() {
		e := feed.NewChange(0, bytes.Clone(it.Key()[len(objectKeyPrefix):]), nil, nil)
		isScanned := r.Scanning.Has(ring.PartitionOf(e.Key))
		if read > replica.MaxListedReadBytes || (isScanned && !list.Add(r, &e)) {
			p.ListNext = feed.NewScanKey(0, e.Key)
			break
		}
		read += len(e.Key) + len(it.Value())
	}
	p.Listed = list.Entries
	return it.Close()
}

// SyncReads returns when everything that earlier reads have seen is durable.
func (s *Store) SyncReads() error { return causeOf(Sync(s.db, lsm.Sync)) }

// AwaitJournal serves a wire.KindAwait. It returns when the journal has news, the time of the
// request is up, or ctx is done.
func (s *Store) AwaitJournal(ctx context.Context, prefix, body []byte) error {
	r, _, err := s.decodeFeedRequest(prefix, body)
	if err != nil {
		return err
	}
	defer s.feed.waiting.Add(-1)
	if s.feed.waiting.Add(1) > feed.MaxWaiting {
		return feed.ErrTooManyWatchers
	}
	ctx, wake := context.WithTimeout(ctx, r.Wait)
	defer wake()
	cancel := s.feed.journal.Await(r, wake)
	defer cancel()
	<-ctx.Done()
	return nil
}
