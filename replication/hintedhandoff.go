package replication

import (
	"slices"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// handoff performs hinted handoff to one target node. It reads a page of hints and sends their
// objects as one window. A hint is deleted when the target has acknowledged that its object is
// durable. The window doubles while acknowledgments arrive quickly, and halves when they time out
// or report a failure.
type handoff struct {
	node     ring.NodeID
	number   uint32              // node.Number()
	inFlight map[uint64]sentHint // by message ID
	reading  bool
	page     []byte // storage key after which the next page starts
	more     bool
	window   int
	next     time.Duration // earliest start of the next window
	failed   bool          // a write of this window was rejected or lost
	began    time.Duration // start of the window
	deleting int           // WorkHintDone in progress
	progress time.Duration // when a hint was last deleted
}

// sentHint is a hint whose object awaits its acknowledgment.
type sentHint struct {
	part   ring.Partition
	key    []byte
	digest uint64
	size   int
}

const (
	handoffWindowMin = 4
	handoffWindowMax = 512
	handoffSoon      = 50 * time.Millisecond // the window grows if acknowledged within this time
	handoffLate      = 2 * time.Second       // the window fails if not acknowledged by then
	handoffPause     = time.Second
)

// tickHandoff starts and advances one handoff for each node with pending hints. It runs after every
// event, so it must not iterate over all members.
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

// isDone reports whether the target has no pending hints and nothing is in flight.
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

// wake implements operation. A handoff sets no timers, because tick drives it.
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
		if e.Object == nil { // the object has been purged, so there is nothing to send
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

// acked handles the target's response, and deletes the hint if the object was stored.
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

// windowDone adjusts the window size and starts the next window, once the current one is complete.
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
