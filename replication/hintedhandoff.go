package replication

import (
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// handoff gives a node what it is owed. Pages of hints are read and their objects sent, a window of
// them at a time; each hint goes when the node has acknowledged that it holds the object durably.
// The receiver sets the pace: the window grows while acknowledgements come soon and shrinks when
// they are late or refused.
type handoff struct {
	node     ring.NodeID
	number   uint32              // of node
	inFlight map[uint64]sentHint // by the id of the write
	reading  bool
	page     []byte // the store key behind which the next page begins
	more     bool
	window   int
	next     time.Duration // not before
	failed   bool          // something of this window was refused or lost
	began    time.Duration // of the window
	deleting int           // hints being forgotten
	progress time.Duration // when one was last forgotten
}

// sentHint is an object on its way.
type sentHint struct {
	part   ring.Partition
	key    []byte
	digest uint64
	size   int
}

const (
	handoffWindowMin = 4
	handoffWindowMax = 512
	handoffSoon      = 50 * time.Millisecond // a window answered within this may grow
	handoffLate      = 2 * time.Second       // a window not answered within this is given up
	handoffPause     = time.Second
)

// tickHandoff starts and watches the handoffs, one for each node that is owed something. It is
// called with each event and looks at nobody else.
func (c *Core) tickHandoff() {
	if c.cfg.off.hints {
		return
	}
	for _, number := range c.replica.Hints().TakeNewTargets() {
		c.beginHandoff(number)
	}
	over := false
	for _, h := range c.sync.handoffs {
		h.tick(c)
		over = over || h.isDone(c)
	}
	if over {
		c.sync.handoffs = slices.DeleteFunc(c.sync.handoffs, func(h *handoff) bool {
			return h.isDone(c)
		})
	}
}

func (c *Core) beginHandoff(number uint32) {
	m, member := c.place.ByNumber(number)
	if !member || m.ID == c.self {
		return
	}
	h := c.handoff[m.ID]
	if h == nil {
		h = &handoff{node: m.ID, number: number, inFlight: make(map[uint64]sentHint),
			window: handoffWindowMin}
		c.handoff[m.ID] = h
	}
	if !slices.Contains(c.sync.handoffs, h) {
		c.sync.handoffs = append(c.sync.handoffs, h)
	}
}

// isDone reports whether nothing is owed and nothing under way.
func (h *handoff) isDone(c *Core) bool {
	return !h.busy() && c.replica.Hints().Of(h.number) == 0
}

func (h *handoff) busy() bool { return h.reading || len(h.inFlight) > 0 || h.deleting > 0 }

func (h *handoff) tick(c *Core) {
	if len(h.inFlight) > 0 && c.now.Since > h.began+handoffLate {
		for id := range h.inFlight {
			c.end(id)
		}
		clear(h.inFlight)
		h.failed = true
		h.windowDone(c)
	}
	if h.busy() || c.now.Since < h.next || c.replica.Hints().Of(h.number) == 0 ||
		!c.reachable(h.node) {
		return
	}
	window := min(h.window, c.repairCredit(h.node))
	if window == 0 {
		return
	}
	h.reading = true
	c.do(&Work{Kind: WorkHintScan, For: forHandoff, From: h.node, Target: h.number,
		After: h.page, Limit: window})
}

// wake is of no use here: tick looks after everything.
func (h *handoff) wake(*Core) {}

func (c *Core) handoffWork(w *Work) {
	h := c.handoff[w.From]
	if w.Kind == WorkHintDone {
		h.deleting--
		if w.Result.Changed {
			h.progress = c.now.Since
		}
		h.windowDone(c)
		return
	}
	h.reading = false
	if w.Result.Err != nil {
		h.failed = true
		h.windowDone(c)
		return
	}
	h.began, h.more, h.failed = c.now.Since, w.Result.More, false
	for _, e := range w.Result.Entries {
		h.page = replica.AppendHintKey(nil, h.number, e.Part, e.Key)
		if e.Corrupt {
			h.failed = true
			continue
		}
		if e.Object == nil { // forgotten since: nothing is owed
			h.deleteHint(c, sentHint{part: e.Part, key: e.Key})
			continue
		}
		id := c.newID()
		h.inFlight[id] = sentHint{e.Part, e.Key, e.Digest, len(e.Key) + len(e.Object)}
		c.begin(id, h)
		c.spendRepairCredit(h.node, 1)
		c.Counts.HintsSent++
		c.Counts.HintBytesSent += uint64(len(e.Key) + len(e.Object))
		c.send(h.node, ClassBulk, &peerMessage{kind: peerWrite, id: id, flags: flagHandoff,
			durability: durabilityOfRepair, key: e.Key, object: e.Object})
	}
	h.windowDone(c)
}

// acked forgets a hint whose object has arrived.
func (h *handoff) acked(c *Core, from ring.NodeID, m *peerMessage) {
	e, ok := h.inFlight[m.id]
	if !ok || from != h.node {
		return
	}
	delete(h.inFlight, m.id)
	c.end(m.id)
	if m.ack == ackOK {
		h.deleteHint(c, e)
	} else {
		h.failed = true
		c.noteRepairRejected(from, m.ack)
	}
	h.windowDone(c)
}

func (h *handoff) deleteHint(c *Core, e sentHint) {
	h.deleting++
	c.do(&Work{Kind: WorkHintDone, For: forHandoff, From: h.node, Target: h.number,
		Part: e.part, Key: e.key, Digest: e.digest})
}

// windowDone sizes the next window when this one is over.
func (h *handoff) windowDone(c *Core) {
	if h.busy() {
		return
	}
	switch {
	case h.failed:
		h.window = max(h.window/2, handoffWindowMin)
		h.next = c.now.Since + handoffPause
	case c.now.Since-h.began < handoffSoon:
		h.window = min(2*h.window, handoffWindowMax)
	}
	if !h.more {
		h.page = nil
		h.next = max(h.next, c.now.Since+handoffPause/10)
	}
	h.failed = false
	h.tick(c)
}
