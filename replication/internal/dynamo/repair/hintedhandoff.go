package repair

import (
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// Handoff performs hinted handoff to all nodes with pending hints, and retargets hints after the
// owners of a partition have changed.
type Handoff struct {
	env     *env.Env
	backoff *Backoff

	targets map[hintQueue]*targetHandoff
	active  []*targetHandoff // in progress

	toRetarget   []ring.Partition // partitions whose hints may need new targets
	nextRetarget time.Duration    // earliest time of the next WorkRetargetHints
}

// hintQueue identifies the hints of one kind for one target node.
type hintQueue struct {
	node ring.NodeID
	kind replica.HintKind
}

// targetHandoff performs hinted handoff for one hintQueue. It reads a page of hints and sends their
// objects as one window. A hint is deleted when the target has acknowledged its object. The window
// doubles while acknowledgments arrive quickly, and halves when they time out or report a failure.
type targetHandoff struct {
	hintQueue
	handoff   *Handoff
	number    uint32                   // node.Number()
	inFlight  map[uint64]replica.Entry // by message ID
	finished  []replica.Entry          // hints of this window that can be deleted
	acceptors []acceptorState          // by partition, from before the page was read
	reading   bool
	page      []byte // storage key after which the next page starts
	more      bool
	window    int
	next      time.Duration // earliest start of the next window
	failed    bool          // a write of this window was rejected or lost
	began     time.Duration // start of the window
	acked     time.Duration // arrival of its latest acknowledgment
	sendTime  time.Duration // of its largest object at slowLinkRate
	fastest   time.Duration // of the windows of this pass; 0 before the first
	deleting  bool          // a WorkHintDone is in progress
	progress  time.Duration // when a hint was last deleted

	// A target that lacks room keeps its hints for values, which every pass reads again.
	passBegan time.Duration
	nextPass  time.Duration // earliest start of the next pass over such a target's hints
}

const (
	handoffWindowMin = 4
	handoffWindowMax = 2048
	// The window grows if it is acknowledged at most handoffSoon later than the fastest one. Any
	// further delay comes from queues, whatever the round trip is.
	handoffSoon  = 50 * time.Millisecond
	handoffLate  = 2 * time.Second // without any acknowledgment, the window fails
	handoffPause = time.Second
	slowLinkRate = 1 << 20 // bytes per second
)

// tick starts and advances one handoff for each node with pending hints. It runs after every
// event, so it must not iterate over all members.
func (hh *Handoff) tick() {
	if hh.env.Off.Hints {
		return
	}

	for _, kind := range replica.HintKinds {
		for _, number := range kind.Counts(hh.env.Replica).TakeNewTargets() {
			hh.begin(number, kind)
		}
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

func (hh *Handoff) begin(number uint32, kind replica.HintKind) {
	m, member := hh.env.Place.ByNumber(number)
	if !member || m.ID == hh.env.Self {
		return
	}
	queue := hintQueue{m.ID, kind}
	h := hh.targets[queue]
	if h == nil {
		h = &targetHandoff{handoff: hh, hintQueue: queue, number: number,
			inFlight: make(map[uint64]replica.Entry), window: handoffWindowMin}
		hh.targets[queue] = h
	}
	if !slices.Contains(hh.active, h) {
		hh.active = append(hh.active, h)
	}
}

// isDone reports whether the target has no pending hints and nothing is in flight.
func (h *targetHandoff) isDone(e *env.Env) bool {
	return !h.busy() && h.pending(e) == 0
}

func (h *targetHandoff) pending(e *env.Env) int { return h.kind.Counts(e.Replica).Of(h.number) }

func (h *targetHandoff) busy() bool { return h.reading || len(h.inFlight) > 0 || h.deleting }

func (h *targetHandoff) tick(e *env.Env) {
	if len(h.inFlight) > 0 && e.Now.Since > max(h.began, h.acked)+handoffLate+h.sendTime {
		for id := range h.inFlight {
			e.End(id)
		}
		clear(h.inFlight)
		h.failed = true
		h.windowDone(e)
	}

	if h.busy() || e.Now.Since < h.next || h.pending(e) == 0 || !e.Reachable(h.node) {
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
	if h.kind == replica.RecordHints {
		h.acceptors = appendAcceptors(h.acceptors[:0], e.Replica)
	}

	w := h.newWork(replica.WorkHintScan)
	w.After = h.page
	w.Limit = window
	e.Do(w)
}

// acceptorState decides whether a record that is read later may be sent, and with which purge
// generation. An acceptor that cannot vote may still have records that were deleted and purged.
type acceptorState struct {
	canVote bool
	gen     uint64
}

func appendAcceptors(dst []acceptorState, r *replica.Replica) []acceptorState {
	for part := range ring.Partition(ring.Partitions) {
		dst = append(dst, acceptorState{r.CanVote(part), r.PurgeGeneration(part)})
	}
	return dst
}

func (h *targetHandoff) newWork(kind replica.WorkKind) *replica.Work {
	w := h.kind.NewWork(kind, h.number)
	w.For = env.ForHandoff
	w.From = h.node
	return w
}

// Wake implements env.Operation. A handoff sets no timers, because tick drives it.
func (h *targetHandoff) Wake(*env.Env) {}

func (hh *Handoff) workDone(w *replica.Work) {
	h := hh.targets[hintQueue{w.From, replica.HintKindOf(w)}]
	if w.Kind == replica.WorkHintDone {
		h.deleting = false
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

	h.began = hh.env.Now.Since
	h.more = w.Result.More
	h.failed = false
	h.sendTime = 0

	for _, e := range w.Result.Entries {
		h.page = h.kind.Key(h.number, e.Part, e.Key)
		switch {
		case e.Corrupt:
			h.failed = true
		case h.isObsolete(hh.env, &e):
			h.finished = append(h.finished, e)
		case !hh.backoff.onlyDeletions(h.node) || replica.MayFreeSpace(e.Key, e.Object):
			h.send(hh.env, e)
		}
	}

	if h.more && hh.isActive(h.node) {
		announceHints(hh.env, h.node)
	}
	h.windowDone(hh.env)
}

// isObsolete reports whether a hint has nothing to deliver. An older release cannot acknowledge a
// record, and gets it by anti-entropy.
func (h *targetHandoff) isObsolete(e *env.Env, hint *replica.Entry) bool {
	if hint.Object == nil { // it has been purged
		return true
	}
	return h.kind == replica.RecordHints && (!e.IsLinearizable(hint.Key) ||
		replica.IsEncodedLegacy(hint.Key, hint.Object) || !h.acceptors[hint.Part].canVote ||
		!e.Place.Writes(e.Self, hint.Part) || !e.Place.Writes(h.node, hint.Part) ||
		(e.LacksProtocol(h.node, env.SelectiveStreams) && !e.Link(h.node).ReleaseStale))
}

func (h *targetHandoff) send(e *env.Env, hint replica.Entry) {
	m := env.Message{Kind: env.MsgWrite, Flags: env.FlagHandoff,
		Durability: env.DurabilityOfRepair, Key: hint.Key, Object: hint.Object}
	if h.kind == replica.RecordHints {
		m = env.Message{Kind: env.MsgCopies, Part: hint.Part, Digest: h.acceptors[hint.Part].gen,
			Entries: []replica.Entry{hint}}
	}
	m.ID = e.NewID()
	e.Begin(m.ID, h)
	e.Send(h.node, env.ClassBulk, &m)
	h.inFlight[m.ID] = hint
	h.sendTime = max(h.sendTime, time.Duration(len(hint.Object))*time.Second/slowLinkRate)
	h.handoff.backoff.spendRepairCredit(h.node, 1)
	e.Counts.HintsSent++
	e.Counts.HintBytesSent += uint64(len(hint.Key) + len(hint.Object))
}

// WriteAcked handles the target's response.
func (h *targetHandoff) WriteAcked(e *env.Env, from ring.NodeID, m *env.Message) {
	hint, ok := h.inFlight[m.ID]
	if !ok || from != h.node {
		return
	}
	delete(h.inFlight, m.ID)
	e.End(m.ID)
	h.acked = e.Now.Since
	if m.Ack == env.AckOK {
		h.finished = append(h.finished, hint)
	} else {
		h.failed = true
		h.handoff.backoff.noteRepairRejected(from, m.Ack)
	}
	h.windowDone(e)
}

// windowDone deletes the delivered hints once a window is complete. After that, it adjusts the
// window size and starts the next window.
func (h *targetHandoff) windowDone(e *env.Env) {
	if h.busy() {
		return
	}

	if len(h.finished) > 0 {
		w := h.newWork(replica.WorkHintDone)
		w.Entries = h.finished
		h.finished = nil
		h.deleting = true
		e.Do(w)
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
		h.page = nil
		h.fastest = 0
		h.nextPass = e.Now.Since + max(handoffPause, 4*(e.Now.Since-h.passBegan))
		h.next = max(h.next, e.Now.Since+handoffPause/10)
	}
	h.failed = false
	h.tick(e)
}

// isActive reports whether hinted handoff to a node is making progress. Anti-entropy then
// waits, because it would send the same objects.
func (hh *Handoff) isActive(id ring.NodeID) bool {
	if replica.PendingHints(hh.env.Replica, id.Number()) == 0 || hh.env.Off.Hints ||
		hh.backoff.onlyDeletions(id) {
		return false
	}
	last := hh.env.Link(id).Since
	for _, kind := range replica.HintKinds {
		if h := hh.targets[hintQueue{id, kind}]; h != nil {
			last = max(last, h.progress)
		}
	}
	if r := hh.backoff.of[id]; r != nil {
		last = max(last, r.full)
	}
	return hh.env.Now.Since < last+handoffStallTimeout
}
