package feedserver

import (
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"kvd/lsm/budget"
	"kvd/replication/internal/feed"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// gatherOp is a watcher's request that this node coordinates. It collects a page of the journal
// from each member. A member that fails or is late has no page in the response; the watcher decides
// what that means.
type gatherOp struct {
	id       uint64
	from     env.Origin
	began    time.Duration
	deadline time.Duration
	until    time.Duration // earlier deadline for the members that have sent no readingNotice
	awaited  []ring.NodeID // members that have yet to send a page
	reading  []ring.NodeID // those of awaited that have sent readingNotice
	response []byte

	pagesToMajority int // pages still needed for a majority of the members that were asked
}

// readingNotice is the body with which a member announces that it must read its page from the
// store, which is slow. The coordinator then waits for it until the deadline, because a later
// request would need the same slow read.
const readingNotice = "\x00"

// minStragglerWait is how long a request waits at least for the remaining pages once it has a
// majority.
const minStragglerWait = 200 * time.Millisecond

func (s *Service) startGather(from env.Origin, prefix []byte, r feed.Request,
	deadline time.Duration) {
	e := s.env
	if id := s.layoutID(); s.layout == nil || s.layout.ID != id {
		s.layout = feed.NewLayout(id, e.Place)
	}

	// A watcher starts over when the history differs from that of its cursor. The generation must
	// therefore change whenever acknowledged writes may have disappeared.
	history := feed.History{Cluster: e.Config.Cluster, Generation: e.Generation(),
		Policy: e.Config.Policy(prefix)}
	if e.IsRestored() {
		// A restored copy gets a generation of its own only with its recovery. Until then, the disk
		// ID distinguishes it from the original.
		history.Generation = e.Config.Disk
	}
	if loss := e.Topology.Settings[ring.LastLoss]; loss != "" {
		history.Generation ^= xxhash.Sum64String(loss)
	}

	head := feed.Response{History: history, Millis: e.Now.WallMillis, Layout: s.layout}
	g := &gatherOp{id: e.NewID(), from: from, began: e.Now.Since,
		deadline: e.InnerDeadline(deadline), response: feed.AppendResponse(nil, &head, &r)}
	g.until = g.deadline
	g.awaited = s.broadcast(env.MsgJournal, g.id, prefix, r)
	g.pagesToMajority = len(g.awaited)/2 + 1
	e.Begin(g.id, g)
	e.WakeAt(g.id, min(g.until, e.Now.Since+env.CheckInterval))
}

// received handles the response of a member. page is empty if the member has none.
func (g *gatherOp) received(e *env.Env, from ring.NodeID, page []byte) {
	if !slices.Contains(g.awaited, from) {
		return
	}

	g.reading = env.Without(g.reading, from)
	if string(page) == readingNotice {
		g.reading = append(g.reading, from)
		return
	}

	g.awaited = env.Without(g.awaited, from)
	// The pages count against the node's memory budget for requests.
	if !e.Retain(g.from, len(page)) {
		e.End(g.id)
		e.Reject(g.from, budget.ErrExhausted)
		return
	}

	// A page that does not fit into the response is omitted, like that of a late member.
	if len(page) > 0 && len(g.response)+len(page) < wire.MaxMessageBytes {
		g.response = append(g.response, page...)
		g.pagesToMajority--
		if g.pagesToMajority == 0 {
			g.limitWait(e)
		}
	}

	if g.isOver(e.Now.Since) {
		g.end(e)
	}
}

// limitWait is called once a majority has sent pages. It shortens the wait for the other members,
// so that a slow one does not delay every round. The wait scales with the time that the majority
// has taken, and with the usual response times of the others.
func (g *gatherOp) limitWait(e *env.Env) {
	wait := max(minStragglerWait, 3*(e.Now.Since-g.began))
	for _, id := range g.awaited {
		wait = max(wait, 2*e.HedgeDelay(id))
	}
	g.until = min(g.until, e.Now.Since+wait)
	e.WakeAt(g.id, g.until)
}

// Wake stops waiting for the members that have failed.
func (g *gatherOp) Wake(e *env.Env) {
	hasFailed := func(id ring.NodeID) bool { return e.IsResponseLost(id, g.began) }
	g.awaited = slices.DeleteFunc(g.awaited, hasFailed)
	g.reading = slices.DeleteFunc(g.reading, hasFailed)
	if g.isOver(e.Now.Since) {
		g.end(e)
		return
	}
	e.WakeAt(g.id, min(g.deadline, e.Now.Since+env.CheckInterval))
}

func (g *gatherOp) isOver(now time.Duration) bool {
	onlyLateRemain := now >= g.until && len(g.reading) == 0
	return len(g.awaited) == 0 || now >= g.deadline || onlyLateRemain
}

func (g *gatherOp) end(e *env.Env) {
	e.End(g.id)
	e.Respond(g.from, g.response)
}

// journalMessage handles the request for a page, or the response to it. The rest of this file is
// the side of the member that receives such a request.
func (s *Service) journalMessage(from ring.NodeID, m *env.Message) {
	if m.Flags&env.FlagReply == 0 {
		if r := s.decode(m); r != nil {
			s.readPage(requestID{from, m.ID}, r)
		}
	} else if g, ok := s.env.Ops[m.ID].(*gatherOp); ok {
		g.received(s.env, from, m.Body)
	}
}

// pageReads limits the pages that are read from the store, so that watchers that scan or are behind
// cannot occupy the workers that other requests need.
type pageReads struct {
	running int
	queue   []func()
}

const (
	maxRunningReads = 4
	maxQueuedReads  = 256
)

// readPage responds to a coordinator with a page.
func (s *Service) readPage(to requestID, r *replica.PageRequest) {
	// The member has no page while its journal is being configured or its storage is stalled.
	if !s.upkeep.isSettled() || s.env.Replica.StallError() != nil {
		s.sendPage(to, nil, replica.ErrJournalNotReady)
		return
	}

	layout := s.layoutID()
	incomplete := s.incomplete(r.Prefix)
	if r.Scanning.IsEmpty() {
		if page, done, err := s.journal.TryPage(r); done {
			page.Layout = layout
			page.Incomplete = incomplete
			s.sendPage(to, &page, err)
			return
		}
	}

	// The page must be read from the store.
	if !r.Scanning.IsEmpty() || s.journal.IsBehind(r) {
		s.send(to.from, &env.Message{Kind: env.MsgJournal, ID: to.id, Flags: env.FlagReply,
			Body: []byte(readingNotice)})
	}

	var page feed.Page
	journal := s.journal
	store := s.env.Replica
	read := func() (err error) {
		page, err = journal.Page(r)
		page.Incomplete = incomplete
		if err == nil {
			replica.ListKeys(store, r, &page)
		}
		return err
	}

	done := func(err error) {
		s.reads.finish()
		// If the topology has changed during the read, a listed partition may have been deleted.
		// The page then has the layout 0, with which the watcher does not count it.
		if layout == s.layoutID() {
			page.Layout = layout
		}
		s.sendPage(to, &page, err)
	}

	if isAccepted := s.reads.start(func() { do(s.env, read, done) }); !isAccepted {
		s.sendPage(to, nil, wire.ErrOverloaded)
	}
}

// start calls read now or after other reads have finished. It returns false if the queue is full.
func (p *pageReads) start(read func()) bool {
	switch {
	case p.running < maxRunningReads:
		p.running++
		read()
	case len(p.queue) < maxQueuedReads:
		p.queue = append(p.queue, read)
	default:
		return false
	}
	return true
}

func (p *pageReads) finish() {
	p.running--
	if len(p.queue) > 0 {
		next := p.queue[0]
		p.queue = slices.Delete(p.queue, 0, 1)
		p.start(next)
	}
}

// incomplete returns the partitions in which this node's data of a bucket may lack acknowledged
// writes: those that it is still copying from its peers and, in a linearizable bucket, those in
// which it does not vote yet.
func (s *Service) incomplete(prefix []byte) (parts feed.Set) {
	r := s.env.Replica
	isCatchingUp := r.IsCatchingUp()
	needsVote := s.env.Config.Policy(prefix) == version.Linearizable
	if !isCatchingUp && !needsVote {
		return parts
	}
	for part := range ring.Partition(ring.Partitions) {
		lacksData := isCatchingUp && !s.catchUp.ReadsCount(part)
		if !lacksData && needsVote {
			lacksData = !r.CanVote(part)
		}
		if lacksData && s.env.Place.Writes(s.env.Self, part) {
			parts.Add(part)
		}
	}
	return parts
}

// sendPage sends a page once the journal is durable up to page.Head, its last position. Otherwise a
// power failure could undo a position that the watcher has saved, which would look as if the disk
// had been reverted. If err is set, it sends an empty body, which means that there is no page.
func (s *Service) sendPage(to requestID, page *feed.Page, err error) {
	if err == nil && page.Head > s.durable {
		afterSync(s.env, func(err error) {
			if err == nil {
				s.durable = max(s.durable, page.Head)
			}
			s.sendPage(to, page, err)
		})
		return
	}

	m := &env.Message{Kind: env.MsgJournal, ID: to.id, Flags: env.FlagReply}
	if err == nil {
		page.Node = s.env.Self.Number()
		m.Body = page.Encode()
	}
	s.send(to.from, m)
}
