package feedserver

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/internal/feed"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A watcher that has read all changes sends a waiting request, which is a long poll. Its
// coordinator (waitOp) passes it to all members. Each of them holds it (heldWait) until its
// journal, its log of changed keys, has a new entry. The first response ends the request.
//
// This only saves the watcher from polling. The response has no data, and the watcher always
// requests the journal pages afterwards. It is therefore harmless if the request ends early, and a
// lost message only delays the watcher until the wait ends. A MsgAwait with a wait of 0 cancels the
// earlier one with its ID.

// maxHeld limits the waits that a member holds for all coordinators together.
const maxHeld = 4 * feed.MaxWaiting

// waits is the state of the waiting requests.
type waits struct {
	held map[requestID]*heldWait

	// Writers add to woken, in any goroutine.
	hasWoken atomic.Bool
	mu       sync.Mutex
	woken    []*heldWait
}

// waitOp is a waiting request that this node coordinates.
type waitOp struct {
	service *Service
	id      uint64
	from    env.Origin
	awaited []ring.NodeID
	until   time.Duration
}

// majorityCheckInterval is how often a waiting request checks that this node is not cut off.
const majorityCheckInterval = time.Second

func (s *Service) startWait(from env.Origin, prefix []byte, r feed.Request,
	deadline time.Duration) {
	e := s.env
	// Long polls may take at most half of the places for pending requests.
	if e.LongPolls() >= min(feed.MaxWaiting, e.Config.MaxPending/2) {
		e.Counts.Overloaded++
		e.Reject(from, feed.ErrTooManyWatchers)
		return
	}
	e.AddLongPolls(1)
	r.Wait = max(min(r.Wait, deadline-e.Now.Since), time.Millisecond) // 0 would mean a cancellation
	w := &waitOp{service: s, id: e.NewID(), from: from, until: e.Now.Since + r.Wait}
	w.awaited = s.broadcast(env.MsgAwait, w.id, prefix, r)
	e.Begin(w.id, w)
	e.WakeAt(w.id, min(w.until, e.Now.Since+majorityCheckInterval))
}

// Wake ends the request when its time is up, or when this node may miss writes because it hears
// from no majority. The next round then shows the watcher that it needs another node.
func (w *waitOp) Wake(e *env.Env) {
	switch {
	case e.Now.Since >= w.until:
		w.end(nil) // the members end their waits by themselves
	case !w.reachesMajority(e):
		w.woken("", env.AckOK)
	default:
		e.WakeAt(w.id, min(w.until, e.Now.Since+majorityCheckInterval))
	}
}

func (w *waitOp) reachesMajority(e *env.Env) bool {
	responsive := 0
	unresponsive := 0
	for _, m := range e.Place.Members {
		if m.State == ring.Lost {
			continue
		}
		if e.IsResponsive(m.ID) {
			responsive++
		} else {
			unresponsive++
		}
	}
	return responsive > unresponsive
}

// woken ends the request, and cancels the waits of all members but the one that has responded. The
// ID of that member is empty if none has.
func (w *waitOp) woken(by ring.NodeID, ack env.Ack) {
	cancel := new(feed.Request).Encode()
	for _, id := range env.Without(w.awaited, by) {
		w.service.send(id, &env.Message{Kind: env.MsgAwait, ID: w.id, Body: cancel})
	}
	if ack == env.AckOverloaded {
		w.end(feed.ErrTooManyWatchers)
	} else {
		w.end(nil)
	}
}

func (w *waitOp) end(err error) {
	e := w.service.env
	e.End(w.id)
	e.AddLongPolls(-1)
	if err != nil {
		e.Reject(w.from, err)
	} else {
		e.Respond(w.from, []byte{byte(wire.StatusOK)})
	}
}

// heldWait is a request that waits for this node's journal.
type heldWait struct {
	service *Service
	id      uint64 // of the local operation
	request requestID
	cancel  func()
}

// awaitMessage handles a waiting request, its cancellation, or the response to it.
func (s *Service) awaitMessage(from ring.NodeID, m *env.Message) {
	if m.Flags&env.FlagReply != 0 {
		if w, ok := s.env.Ops[m.ID].(*waitOp); ok {
			w.woken(from, m.Ack)
		}
		return
	}

	id := requestID{from, m.ID}
	r := s.decode(m)
	if h := s.waits.held[id]; h != nil {
		h.end()
	}

	switch {
	case r == nil || r.Wait == 0:
		// The message is malformed, or only cancels the earlier wait.
	case len(s.waits.held) >= maxHeld:
		s.respondToWait(id, env.AckOverloaded)
	default:
		h := &heldWait{service: s, id: s.env.NewID(), request: id}
		s.waits.held[id] = h
		s.env.Begin(h.id, h)
		s.env.WakeAt(h.id, s.env.Now.Since+r.Wait)
		h.cancel = s.journal.Await(r, h.noteWoken)
		s.RespondToWoken()
	}
}

// Wake ends the wait when its time is up.
func (h *heldWait) Wake(*env.Env) { h.end() }

func (h *heldWait) end() {
	h.cancel()
	h.service.env.End(h.id)
	delete(h.service.waits.held, h.request)
}

// noteWoken is the journal's callback for a new entry. It may run in any goroutine, so it only
// queues h for RespondToWoken.
func (h *heldWait) noteWoken() {
	ws := &h.service.waits
	ws.mu.Lock()
	defer ws.mu.Unlock()
	ws.woken = append(ws.woken, h)
	ws.hasWoken.Store(true)
}

// ClaimWoken reports whether writes have woken requests since its last call. The caller must then
// have the control shard call RespondToWoken. It is safe for concurrent use.
func (s *Service) ClaimWoken() bool {
	return s.waits.hasWoken.Load() && s.waits.hasWoken.Swap(false)
}

// RespondToWoken responds to the requests that writes have woken.
func (s *Service) RespondToWoken() {
	s.waits.mu.Lock()
	woken := s.waits.woken
	s.waits.woken = nil
	s.waits.mu.Unlock()
	// The journal wakes them in no particular order, but the core must be deterministic.
	slices.SortFunc(woken, func(a, b *heldWait) int { return cmp.Compare(a.id, b.id) })
	for _, h := range woken {
		if s.waits.held[h.request] == h {
			h.end()
			s.respondToWait(h.request, env.AckOK)
		}
	}
}

func (s *Service) respondToWait(to requestID, ack env.Ack) {
	s.send(to.from, &env.Message{Kind: env.MsgAwait, ID: to.id, Flags: env.FlagReply, Ack: ack})
}
