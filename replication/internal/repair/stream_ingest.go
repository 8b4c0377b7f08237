package repair

import (
	"slices"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// maxIngestWait limits how long a page waits for further pages.
const maxIngestWait = time.Second

// ingestQueue collects the pages of partitions that are new to this node, and stores them as
// SSTables with one WorkIngest at a time. An ingestion costs several syncs and a flush, and a
// partition may be small, so one ingestion covers many streams.
//
// The queue is in memory. A stream ends only when all its pages are durable, so a crash loses
// nothing that was reported. The streams pause while the queue is full.
type ingestQueue struct {
	pages   []*replica.Work // of kind WorkTake
	bytes   int
	due     time.Duration // when the pages are stored at the latest
	running bool          // a WorkIngest is in progress
}

// mayIngest reports whether streams may be ingested. A version that cannot open ingested SSTables
// must not be a member, because the operator may still return all members to it.
func (st *Streams) mayIngest() bool {
	_, enough := st.env.Replica.IngestBytes()
	return enough > 0 && st.reports.AllSupport(ring.Ingestion)
}

func (st *Streams) isQueueFull() bool {
	_, enough := st.env.Replica.IngestBytes()
	return st.queue.bytes > 0 && st.queue.bytes >= enough
}

// enqueue adds a page of p to the queue.
func (st *Streams) enqueue(p *pullOp, page *replica.Work) {
	q, size := &st.queue, env.EntriesBytes(page.Entries)
	if len(q.pages) == 0 {
		q.due = st.env.Now.Since + maxIngestWait
	}
	page.Stamp = p.epoch
	q.pages, q.bytes = append(q.pages, page), q.bytes+size
	p.queued++
}

// park sets whether the stream has received all its pages and only waits for an ingestion.
func (p *pullOp) park(isParked bool) {
	switch {
	case isParked && !p.isParked:
		p.streams.parked++
	case !isParked && p.isParked:
		p.streams.parked--
	}
	p.isParked = isParked
}

// tickIngest stores the queued pages if there are enough, if they have waited long enough, or if no
// more are expected. hasMore says whether further streams are about to start. It returns when it
// must be called again at the latest.
func (st *Streams) tickIngest(hasMore bool) time.Duration {
	q := &st.queue
	if len(q.pages) == 0 || q.running {
		return env.Never
	}
	if !st.isQueueFull() && st.env.Now.Since < q.due && (hasMore || len(st.filling) > 0) {
		return q.due
	}
	pages, size := q.take(st.filling)
	q.due = st.env.Now.Since + maxIngestWait
	if least, _ := st.env.Replica.IngestBytes(); size >= least && st.mayIngest() {
		q.running = true
		st.env.Do(&replica.Work{Kind: replica.WorkIngest, For: env.ForPull, Pages: pages})
	} else {
		st.finishPages(pages)
	}
	for _, p := range slices.Clone(st.filling) {
		p.advance(st.env)
	}
	if q.running || len(q.pages) == 0 {
		return env.Never
	}
	return q.due
}

// take removes and returns the pages to store next. If possible, it keeps the partitions from the
// first incomplete one on, so that the tables of consecutive ingestions do not overlap.
func (q *ingestQueue) take(filling []*pullOp) (pages []*replica.Work, size int) {
	first := ring.Partition(ring.Partitions)
	for _, p := range filling {
		first = min(first, p.part)
	}
	var kept []*replica.Work
	for _, page := range q.pages {
		if page.Part < first {
			pages, size = append(pages, page), size+env.EntriesBytes(page.Entries)
		} else {
			kept = append(kept, page)
		}
	}
	if size <= q.bytes/2 {
		pages, size, kept = q.pages, q.bytes, nil
	}
	q.pages, q.bytes = kept, q.bytes-size
	return pages, size
}

// ingested handles the result of a WorkIngest. After an error no page has been ingested. Ordinary
// writes then either succeed, or put the engine into a state that the node reports, such as that of
// a full disk.
func (st *Streams) ingested(w *replica.Work) {
	st.queue.running = false
	st.finishPages(w.Pages)
}

// finishPages passes the pages that were ingested to their streams, and the others to a WorkTake.
func (st *Streams) finishPages(pages []*replica.Work) {
	for _, page := range pages {
		if p, ok := st.env.Ops[page.ID].(*pullOp); ok {
			p.queued--
			p.park(p.atEnd && p.queued > 0)
			p.size += env.EntriesBytes(page.Entries)
		}
		switch {
		case page.Result.Changed:
			page.Result.Durable = true
			st.workDone(page)
		case page.Stamp != st.env.Place.Stamp(page.Part): // Env.Do would give it the new epoch
			page.Result.Err = replica.ErrStale
			st.workDone(page)
		default:
			st.env.Do(page)
		}
	}
}
