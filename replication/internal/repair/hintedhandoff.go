package repair

import (
	"slices"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// Handoff performs hinted handoff to all nodes with pending hints, and retargets hints after the
// owners of a partition have changed.
type Handoff struct {
	env     *env.Env
	backoff *Backoff

	targets map[ring.NodeID]*targetHandoff
	active  []*targetHandoff // in progress

	toRetarget   []ring.Partition // partitions whose hints may need new targets
	nextRetarget time.Duration    // earliest time of the next WorkHeirs
}

// targetHandoff performs hinted handoff to one target node. It reads a page of hints and sends
// their objects as one window. A hint is deleted when the target has acknowledged that its object
// is durable. The window doubles while acknowledgments arrive quickly, and halves when they time
// out or report a failure.
type targetHandoff struct {
	handoff  *Handoff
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
	acked    time.Duration // arrival of its latest acknowledgment
	fastest  time.Duration // of the windows of this pass; 0 before the first
	deleting int           // WorkHintDone in progress
	progress time.Duration // when a hint was last deleted

	// A target that lacks room keeps its hints for values, which every pass reads again.
	passBegan time.Duration
	nextPass  time.Duration // earliest start of the next pass over such a target's hints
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
	// The window grows if it is acknowledged at most handoffSoon later than the fastest one. Any
	// further delay comes from queues, whatever the round trip is.
	handoffSoon  = 50 * time.Millisecond
	handoffLate  = 2 * time.Second // the window fails if not acknowledged by then
	handoffPause = time.Second
)

// tick starts and advances one handoff for each node with pending hints. It runs after every
// event, so it must not iterate over all members.
func (hh *Handoff) tick() {
	if hh.env.Off.Hints {
		return
	}
	for _, number := range hh.env.Replica.Hints().TakeNewTargets() {
		hh.begin(number)
	}
	over := false
	for _, h := range hh.active {
		h.tick(hh.env)
		over = over || h.isDone(hh.env)
	}
	if over {
		hh.active = slices.DeleteFunc(hh.active, func(h *targetHandoff) bool {
			return h.isDone(hh.env)
		})
	}
}

func (hh *Handoff) begin(number uint32) {
	m, member := hh.env.Place.ByNumber(number)
	if !member || m.ID == hh.env.Self {
		return
	}
	h := hh.targets[m.ID]
	if h == nil {
		h = &targetHandoff{handoff: hh, node: m.ID, number: number,
			inFlight: make(map[uint64]sentHint), window: handoffWindowMin}
		hh.targets[m.ID] = h
	}
	if !slices.Contains(hh.active, h) {
		hh.active = append(hh.active, h)
	}
}

// isDone reports whether the target has no pending hints and nothing is in flight.
func (h *targetHandoff) isDone(e *env.Env) bool {
	return !h.busy() && e.Replica.Hints().Of(h.number) == 0
}

func (h *targetHandoff) busy() bool { return h.reading || len(h.inFlight) > 0 || h.deleting > 0 }

func (h *targetHandoff) tick(e *env.Env) {
	if len(h.inFlight) > 0 && e.Now.Since > h.began+handoffLate {
		for id := range h.inFlight {
			e.End(id)
		}
		clear(h.inFlight)
		h.failed = true
		h.windowDone(e)
	}
	if h.busy() || e.Now.Since < h.next || e.Replica.Hints().Of(h.number) == 0 ||
		!e.Reachable(h.node) {
		return
	}
	if h.page == nil {
		if h.handoff.backoff.onlyDeletions(h.node) && e.Now.Since < h.nextPass {
			return
		}
		h.passBegan = e.Now.Since
	}
	window := min(h.window, h.handoff.backoff.repairCredit(h.node))
	if window == 0 {
		return
	}
	h.reading = true
	e.Do(&replica.Work{Kind: replica.WorkHintScan, For: env.ForHandoff, From: h.node,
		Target: h.number, After: h.page, Limit: window})
}

// Wake implements env.Operation. A handoff sets no timers, because tick drives it.
func (h *targetHandoff) Wake(*env.Env) {}

func (hh *Handoff) workDone(w *replica.Work) {
	h := hh.targets[w.From]
	if w.Kind == replica.WorkHintDone {
		h.deleting--
		if w.Result.Changed {
			h.progress = hh.env.Now.Since
		}
		h.windowDone(hh.env)
		return
	}
	h.reading = false
	if w.Result.Err != nil {
		h.failed = true
		h.windowDone(hh.env)
		return
	}
	h.began, h.more, h.failed = hh.env.Now.Since, w.Result.More, false
	for _, e := range w.Result.Entries {
		h.page = replica.AppendHintKey(nil, h.number, e.Part, e.Key)
		if e.Corrupt {
			h.failed = true
			continue
		}
		if e.Object == nil { // the object has been purged, so there is nothing to send
			h.deleteHint(hh.env, sentHint{part: e.Part, key: e.Key})
			continue
		}
		if hh.backoff.onlyDeletions(h.node) && !replica.HasEncodedDeletion(e.Object) {
			continue
		}
		id := hh.env.NewID()
		h.inFlight[id] = sentHint{e.Part, e.Key, e.Digest, len(e.Key) + len(e.Object)}
		hh.env.Begin(id, h)
		hh.backoff.spendRepairCredit(h.node, 1)
		hh.env.Counts.HintsSent++
		hh.env.Counts.HintBytesSent += uint64(len(e.Key) + len(e.Object))
		hh.env.Send(h.node, env.ClassBulk,
			&env.Message{Kind: env.MsgWrite, ID: id, Flags: env.FlagHandoff,
				Durability: env.DurabilityOfRepair, Key: e.Key, Object: e.Object})
	}
	h.windowDone(hh.env)
}

// WriteAcked handles the target's response, and deletes the hint if the object was stored.
func (h *targetHandoff) WriteAcked(e *env.Env, from ring.NodeID, m *env.Message) {
	hint, ok := h.inFlight[m.ID]
	if !ok || from != h.node {
		return
	}
	delete(h.inFlight, m.ID)
	e.End(m.ID)
	h.acked = e.Now.Since
	if m.Ack == env.AckOK {
		h.deleteHint(e, hint)
	} else {
		h.failed = true
		h.handoff.backoff.noteRepairRejected(from, m.Ack)
	}
	h.windowDone(e)
}

func (h *targetHandoff) deleteHint(e *env.Env, hint sentHint) {
	h.deleting++
	e.Do(&replica.Work{Kind: replica.WorkHintDone, For: env.ForHandoff, From: h.node,
		Target: h.number, Part: hint.part, Key: hint.key, Digest: hint.digest})
}

// windowDone adjusts the window size and starts the next window, once the current one is complete.
func (h *targetHandoff) windowDone(e *env.Env) {
	if h.busy() {
		return
	}
	// The deletions are throttled, and therefore do not count.
	took := h.acked - h.began
	if took > 0 && (h.fastest == 0 || took < h.fastest) {
		h.fastest = took
	}
	switch {
	case h.failed:
		h.window = max(h.window/2, handoffWindowMin)
		h.next = e.Now.Since + handoffPause
	case took < h.fastest+handoffSoon:
		h.window = min(2*h.window, handoffWindowMax)
	}
	if !h.more {
		h.page, h.fastest = nil, 0
		h.nextPass = e.Now.Since + max(handoffPause, 4*(e.Now.Since-h.passBegan))
		h.next = max(h.next, e.Now.Since+handoffPause/10)
	}
	h.failed = false
	h.tick(e)
}

// isActive reports whether hinted handoff to a node is making progress. Anti-entropy then
// waits, because it would send the same objects.
func (hh *Handoff) isActive(id ring.NodeID) bool {
	h := hh.targets[id]
	if h == nil || hh.env.Replica.Hints().Of(id.Number()) == 0 || hh.backoff.onlyDeletions(id) {
		return false
	}
	last := max(h.progress, hh.env.Link(id).Since)
	if r := hh.backoff.of[id]; r != nil {
		last = max(last, r.full)
	}
	return hh.env.Now.Since < last+handoffStallTimeout
}
