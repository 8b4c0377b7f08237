package feed

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"kvd/replication/ring"
)

// Options adapt a watcher to its caller.
type Options struct {
	// StuckTimeout is how long an entry is retried before its partition is marked as unread.
	StuckTimeout time.Duration
	// IsHidden reports whether the changes of a key are omitted. It may be nil.
	IsHidden func(key []byte) bool
	// MaxKeys limits the keys of a batch. 0 means the constant [MaxKeys].
	MaxKeys int
}

// Round turns a cursor and the response to its request into a batch. The caller reads the keys that
// NextReads returns, until it returns none, and then calls End.
//
// The package comment describes the rules. In short, the terms are:
//
//   - A journal lists the keys that have changed on one member. An entry is settled once a read of
//     its key reflects the change, and only then does the cursor pass it; see settle.go.
//   - A marker is an entry that says that the member has copied partitions from another one. That
//     one is a pending source until its journal has been read to the end.
//   - A partition is unread if the watcher may have missed changes, for example because a journal
//     has a gap (gap.go). A reset then tells the program to forget its keys, and a scan delivers
//     them again (scan.go). Cursor.scanning has the partitions of the scan in progress.
//   - A partition is unconfirmed if it was scanned without all owners, or during a move.
//   - A round is current if it has read the journals of a quorum of every partition, and those of
//     all pending sources, to their ends, and no partition is unread or being scanned.
//
// The response has a [Page] from each member that has responded. A page covers that member's
// journal up to the position End, and Head is the last position of the journal. The cursor has an
// entry of type journal for each member, with these fields:
//
//   - Disk identifies the disk that holds the journal. It is 0 while that is unknown.
//   - After is the last position that the watcher has passed.
//   - streamed has the partitions for which the member is a pending source.
//   - missed has the partitions of which the member may have keys that no scan has seen.
//   - stuck is the time since which the position has been unable to advance, or 0.
type Round struct {
	options  Options
	response *Response
	layout   *Layout
	cursor   Cursor
	pages    map[uint32]*Page // by node

	queues []*queue // one for each page, and then that of the scan, if there is one
	scan   *scanStep
	reads  reads
	batch  Batch
}

// Batch is the result of a round.
type Batch struct {
	Reset  Set      // partitions whose keys the program must forget, before it applies Keys
	Keys   [][]byte // changed keys; the latest successful read of each is an event
	Cursor Cursor
	Behind Set // the partitions that keep the round from being current
	// HasMore means that the next round will advance without waiting for anything.
	HasMore bool
	// Obstacle says why the watcher cannot become current, if it cannot.
	Obstacle error
}

// NewRound begins a round. If the cursor belongs to other data than the response (see [History]),
// or a journal has lost entries that the watcher needs, the round only prepares a reset.
func NewRound(c *Cursor, response *Response, o Options) *Round {
	r := &Round{options: o, response: response, layout: response.Layout, cursor: *c,
		pages: make(map[uint32]*Page, len(response.Pages))}
	r.cursor.journals = slices.Clone(c.journals)
	for i := range response.Pages {
		p := &response.Pages[i]
		r.pages[p.Node] = p
	}

	hasGap := slices.ContainsFunc(response.Pages, r.needsReset)
	if hasGap || c.History != response.History {
		r.startOver()
		return r
	}

	r.beginScan()
	r.followMembers()
	r.skipGaps()
	r.queueJournals()
	r.queueScan()
	r.reads = r.planReads()
	return r
}

// startOver marks all partitions as unread. The scan that follows makes it unnecessary to read the
// entries that the journals have now.
func (r *Round) startOver() {
	next := Cursor{History: r.response.History, unread: allPartitions()}
	if next.History == r.cursor.History {
		next.epoch = r.cursor.epoch
		for _, j := range r.cursor.journals {
			next.journals = append(next.journals, journal{Position: j.Position})
		}
	}
	r.cursor = next
	r.followMembers()
	for _, p := range r.response.Pages {
		r.cursor.find(p.Node).After = p.Head
	}
}

// followMembers gives the cursor a journal for each member and each page, with the current disk. If
// a disk is gone, so is its journal. The partitions for which it was a pending source then become
// unread, as do those that have lost a majority of their disks.
func (r *Round) followMembers() {
	c := &r.cursor
	disks := compareDisks(c, r.response)
	// A coordinator with an outdated topology does not know the latest members.
	isLatest := r.layout.epoch >= c.epoch
	c.epoch = max(c.epoch, r.layout.epoch)
	c.journals = slices.DeleteFunc(c.journals, func(j journal) bool {
		isGone := isLatest && !r.layout.isMember(j.Node)
		if isGone {
			c.unread = c.unread.union(j.streamed)
		}
		return isGone
	})

	add := func(node uint32) *journal {
		if c.find(node) == nil {
			c.journals = append(c.journals, journal{Position: Position{Source: Source{Node: node}}})
		}
		return c.find(node)
	}

	for _, node := range r.layout.members {
		add(node)
	}

	for _, p := range r.response.Pages {
		j := add(p.Node)
		if j.Disk == p.Disk {
			continue // the member still has the same disk
		}
		if j.Disk != 0 {
			c.unread = c.unread.union(j.streamed).union(disks.withMajority(r.layout, diskLost))
		}
		*j = journal{Position: Position{Source: p.Source}, missed: j.missed}
	}
}

// queueJournals queues the entries of the pages. If a page ends before its journal does, the other
// pages are cut at the time of its latest entry. The entries that one write has left in several
// journals then usually fall into one round, which reads the key once.
func (r *Round) queueJournals() {
	until := int64(math.MaxInt64)
	for _, p := range r.response.Pages {
		// A stuck journal sets no limit, because it would hold back all the others.
		if p.End == p.Head || len(p.Entries) == 0 || r.cursor.find(p.Node).stuck != 0 {
			continue
		}
		latest := int64(0)
		for i := range p.Entries {
			latest = max(latest, p.Entries[i].Millis)
		}
		until = min(until, latest)
	}

	for _, p := range r.response.Pages {
		entries := p.Entries
		if n := slices.IndexFunc(entries, func(e Entry) bool { return e.Millis > until }); n >= 0 {
			entries = entries[:n]
		}
		r.queues = append(r.queues, r.newQueue(entries, r.cursor.find(p.Node).stuck))
	}
}

// End returns the result of the round.
func (r *Round) End() Batch {
	c := &r.cursor
	scanned := c.scanning
	isAtEnd := r.endJournals()
	if r.scan != nil {
		r.endScan()
	}

	// A scan can miss the writes of a transaction that are being applied, so the journals must be
	// read once more after it. The partitions scanned in this round therefore count as behind.
	lacking := r.withoutQuorum()
	r.batch.Behind = lacking.union(scanned).union(c.unread)
	if !isAtEnd {
		r.batch.Behind = allPartitions()
	}

	c.IsCurrent = r.batch.Behind.IsEmpty()
	r.noteLacking(lacking)
	r.scheduleScan(lacking)
	r.batch.Cursor = *c
	return r.batch
}

// endJournals advances the positions. It reports whether the watcher has reached the end of each
// journal that has responded or is a pending source.
func (r *Round) endJournals() (isAtEnd bool) {
	if len(r.queues) == 0 {
		return false // the round has started over
	}

	isAtEnd = true
	passed := make([][]Entry, len(r.response.Pages))
	for i, p := range r.response.Pages {
		j := r.cursor.find(p.Node)
		q := r.queues[i]
		n := r.pass(q)
		passed[i] = p.Entries[:n]
		j.stuck = q.stuckAfter(n, r.response.Millis)
		j.After = p.End
		if n < len(p.Entries) {
			j.After = p.Entries[n].Position - 1
		}
		if j.After == p.Head {
			j.streamed = Set{} // read to its end, so it is no longer a pending source
			continue
		}

		isAtEnd = false
		if q.canAdvance(n, len(p.Entries)) {
			r.batch.HasMore = true
		}
	}

	// A pending source must be read to its end in a page that was requested after its marker was
	// seen. The markers are therefore noted only after the pages of this round have been processed.
	for i, p := range r.response.Pages {
		for _, e := range passed[i] {
			if e.IsMarker() {
				r.noteMarker(r.cursor.find(p.Node), &e)
			}
		}
	}

	for i := range r.cursor.journals {
		if j := &r.cursor.journals[i]; r.pages[j.Node] == nil && !j.streamed.IsEmpty() {
			r.awaitSource(j)
			isAtEnd = false
		}
	}
	return isAtEnd
}

// noteMarker processes a marker, which says that the member of the journal receiver has copied
// partitions from a source. That source becomes pending for them.
func (r *Round) noteMarker(receiver *journal, e *Entry) {
	c := &r.cursor
	parts := e.partitions()
	// The copied data may have keys that the last scan, or the one in progress, has not seen.
	receiver.missed = receiver.missed.union(parts.intersect(c.unconfirmed.union(c.scanning)))
	source := c.find(e.source.Node)
	if source != nil && source.Disk == 0 {
		source.Disk = e.source.Disk
	}
	if source == nil || source.Disk != e.source.Disk || source.Disk == 0 {
		c.unread = c.unread.union(parts) // the journal with the entries is gone or unknown
		return
	}
	source.streamed = source.streamed.union(parts.without(c.unread))
}

var errSilentSource = errors.New("a member from which partitions were copied does not respond")

// awaitSource waits for a pending source that has not responded, or gives up on it.
func (r *Round) awaitSource(j *journal) {
	r.noteObstacle(errSilentSource)
	if !r.hasTimedOut(j.stuck) {
		j.stuck = j.stuck.continued(r.response.Millis)
		return
	}
	r.cursor.unread = r.cursor.unread.union(j.streamed)
	j.streamed = Set{}
	j.stuck = 0
}

// hasTimedOut reports whether something has been stuck for Options.StuckTimeout.
func (r *Round) hasTimedOut(since stuckSince) bool {
	return since != 0 && r.response.Millis-int64(since) >= r.options.StuckTimeout.Milliseconds()
}

// continued returns the time since which something is stuck, given that it is stuck now.
func (s stuckSince) continued(now int64) stuckSince {
	if s == 0 || int64(s) > now {
		return stuckSince(now)
	}
	return s
}

// noteObstacle keeps the first reason why the watcher cannot become current.
func (r *Round) noteObstacle(err error) {
	if r.batch.Obstacle == nil {
		r.batch.Obstacle = err
	}
}

// isComplete reports whether a member has responded, and has all its data of a partition.
func (r *Round) isComplete(node uint32, part ring.Partition) bool {
	p := r.pages[node]
	return p != nil && !p.Incomplete.Has(part)
}

// isReadable reports whether a quorum of the owners of a partition has responded.
func (r *Round) isReadable(part ring.Partition) bool {
	return hasMajority(r.layout.parts[part].owners, func(node uint32) bool {
		return r.isComplete(node, part)
	})
}

// hasAllOwners reports whether all owners of a partition have responded.
func (r *Round) hasAllOwners(part ring.Partition) bool {
	return !slices.ContainsFunc(r.layout.parts[part].owners, func(node uint32) bool {
		return !r.isComplete(node, part)
	})
}

func errNoQuorum(part ring.Partition) error {
	return fmt.Errorf("too few replicas of partition %d are available", part)
}

// noteLacking notes as an obstacle why the first partition in lacking has no quorum.
func (r *Round) noteLacking(lacking Set) {
	for part := range lacking.All() {
		if r.isReadable(part) {
			r.noteObstacle(fmt.Errorf("too few replicas of partition %d have been scanned and "+
				"agree on the topology", part))
		} else {
			r.noteObstacle(errNoQuorum(part))
		}
		return
	}
}

// withoutQuorum returns the partitions in which the members that count in this round are no
// majority. A write to such a partition could have been acknowledged without appearing in any of
// their journals.
func (r *Round) withoutQuorum() (lacking Set) {
	// The partitions in which each member does not count. A list is faster than a map here.
	type voter struct {
		node   uint32
		except Set
	}

	var voters []voter
	for _, p := range r.response.Pages {
		if p.Layout == r.layout.ID {
			voters = append(voters, voter{p.Node, p.Incomplete.union(r.cursor.find(p.Node).missed)})
		}
	}

	for part := range ring.Partition(ring.Partitions) {
		counts := func(node uint32) bool {
			for i := range voters {
				if voters[i].node == node {
					return !voters[i].except.Has(part)
				}
			}
			return false
		}
		// During a move, a write needs a majority of both the old and the new owners. The list that
		// does not serve reads is in others.
		lists := &r.layout.parts[part]
		if !hasMajority(lists.owners, counts) || !hasMajority(lists.others, counts) {
			lacking.Add(part)
		}
	}

	return lacking
}
