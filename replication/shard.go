package replication

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// shard is a part of a Core that runs independently of the others. Package env describes the three
// kinds. The control shard may lock a data shard while it holds its own lock; no other step holds
// two locks.
type shard struct {
	wakeAt wakeTime // when the shard needs its next step

	mu        sync.Mutex // a stateless shard does not use it
	core      *Core
	env       *env.Env
	linear    *linear.Mode // also in router; explain queries its acceptor
	router    router
	modesNext time.Duration // when the modes of a data shard need their next tick
	served    servedRequests
	caches    parsedCaches
}

// newShard returns a data shard or a stateless shard. It may be called concurrently.
func (c *Core) newShard(number uint8, counts *CoreCounts, random *rand.Rand) *shard {
	e := c.env.NewShard(number, counts, random)
	s := &shard{core: c, env: e}
	proxy := c.repair.Proxy(e)
	s.addModes(env.Guards{Gate: c.topology.Manager.Gate(e), CatchUp: proxy, Backoff: proxy})
	return s
}

// addModes creates the shard's instance of each replication mode.
func (s *shard) addModes(g env.Guards) {
	s.router.add(env.Routes{
		Messages: env.MessageHandlers{env.MsgForward: s.forwardedHere,
			env.MsgForwarded: s.env.ForwardResponse},
		Work: env.WorkHandlers{env.ForExplain: s.explainWork},
	})
	for _, spec := range s.core.modes {
		mode := spec.New(s.env, g)
		s.router.add(mode.Routes())
		s.router.modes = append(s.router.modes, mode)
		if lm, ok := mode.(*linear.Mode); ok {
			s.linear = lm
		}
	}
}

// stepData runs one step of a data shard, and appends its effects to out.
func (s *shard) stepData(now Instant, inputs []input, out *env.Output) {
	s.mu.Lock()
	s.begin(now, out)
	s.followView()
	s.dispatch(inputs)
	s.env.WakeDue()
	if s.env.Now.Since >= s.modesNext {
		s.modesNext = s.tickModes()
	}
	s.wakeAt.set(min(s.modesNext, s.env.NextTimer()))
	s.end(inputs, out)
	s.mu.Unlock()
}

// stepStateless runs one step of a stateless shard, which only the calling goroutine may use.
func (s *shard) stepStateless(now Instant, inputs []input, out *env.Output) {
	s.begin(now, out)
	s.env.Refresh()
	s.dispatch(inputs)
	s.end(inputs, out)
}

// begin starts a step. The caller has read the clock before it waited for the shard, so an earlier
// step may have had a later time.
func (s *shard) begin(now Instant, out *env.Output) {
	if now.Since >= s.env.Now.Since {
		s.env.Now = now
		s.env.Clocks.Observe(now)
	}
	s.env.Output = *out
}

func (s *shard) end(inputs []input, out *env.Output) {
	*out, s.env.Output = s.env.Output, env.Output{}
	for i := 0; out.Recycles && i < len(inputs); i++ {
		if w := inputs[i].work; w != nil {
			s.env.Reuse(w)
		}
	}
}

// followView adopts the latest view, and notifies the modes of the changes that concern them.
func (s *shard) followView() {
	e := s.env
	place, topology := e.Place, e.Topology
	if !e.Refresh() {
		return
	}
	s.modesNext = 0
	if e.Place != place {
		for part := range ring.Partition(ring.Partitions) {
			if env.ShardOf(part) == e.Shard && e.Place.Stamp(part) != place.Stamp(part) {
				s.router.ownersChanged(part, place)
			}
		}
	}
	if topology != nil && e.Topology.Buckets != topology.Buckets {
		s.router.rulesChanged()
	}
}

// tickModes returns when the modes need their next tick.
func (s *shard) tickModes() time.Duration {
	next := env.Never
	for _, m := range s.router.modes {
		next = min(next, m.Tick())
	}
	return next
}

func (s *shard) dispatch(inputs []input) {
	for i := range inputs {
		switch in := &inputs[i]; {
		case in.work != nil:
			s.workDone(in.work)
		case in.message != nil:
			s.message(in.from, in.message)
		case in.confirmed != nil:
			s.confirmed(in.from, in.confirmed)
		case in.request != nil:
			s.request(in.request)
		default:
			in.task()
		}
	}
}

// message validates and dispatches a peer message. It drops messages from other clusters, from
// non-members, for other partition epochs, and from members that do not enforce authentication yet.
func (s *shard) message(from ring.NodeID, m *env.Message) {
	e, handle := s.env, s.router.messages[m.Kind]
	if m.Kind >= env.FirstModeKind && handle == nil {
		e.Counts.Malformed++
		return
	}
	if !s.acceptsSender(from, m) {
		return
	}
	if int(m.Kind) < len(e.Counts.Received) {
		e.Counts.Received[m.Kind]++
	}
	if e.MayBeAnonymous(m) {
		e.SendTopology(from)
		return
	}
	// MsgStale, which an older release sends if it has another member list, has no handler.
	if e.CheckEpoch(from, m) && handle != nil {
		handle(from, m)
	}
}

// confirmed passes the response to a MsgConfirm to a data shard. A stateless shard receives the
// same message, and is the one that reacts if it is invalid.
func (s *shard) confirmed(from ring.NodeID, m *env.Message) {
	if s.isFromMember(from, m) && !s.env.MayBeAnonymous(m) {
		s.linear.Confirmed(from, m)
	}
}

func (s *shard) isFromMember(from ring.NodeID, m *env.Message) bool {
	l := s.env.Links[from]
	return l != nil && m.Cluster == s.env.Mark && !l.IsExcluded()
}

// acceptsSender is Core.checkSender for any shard. The control shard is involved only if the
// message is rejected, or changes what the node knows about the sender.
func (s *shard) acceptsSender(from ring.NodeID, m *env.Message) bool {
	e := s.env
	if e.Shard == env.Control {
		return s.core.checkSender(from, m)
	}
	l := e.Links[from]
	isAccepted := s.isFromMember(from, m)
	if isAccepted {
		l.Heard(e.Now.Since)
	}
	if !isAccepted || l.Standing != env.Accepting || l.State.Liveness != Alive {
		header := &env.Message{Kind: m.Kind, Cluster: m.Cluster}
		e.Post(env.Control, func() { s.core.checkSender(from, header) })
	}
	return isAccepted
}

// workDone handles a Work event. A Work that needs a sync has two: when it is visible and when it
// is durable. The first is withheld while the Work awaits the sync of a batch, for the reason given
// in internal/quorum/batch.go.
func (s *shard) workDone(w *Work) {
	if s.core.feed.ClaimWoken() {
		s.env.Post(env.Control, s.core.feed.RespondToWoken)
	}
	isLast := w.Result.Durable || w.Result.Err != nil
	if isLast {
		s.env.Replica.Finish(w)
	}
	if w.AwaitsSync() && !isLast {
		return
	}
	if w.AwaitsSync() && w.Kind == WorkUpdate { // deliver the withheld first event
		result := w.Result
		w.Result.Err, w.Result.Durable = nil, false
		s.deliver(w)
		w.Result = result
	}
	s.deliver(w)
}

// deliver passes the result of a Work to the subsystem that requested it.
func (s *shard) deliver(w *Work) {
	if _, isRefusal := w.Result.Err.(*replica.CeilingError); w.Result.Err != nil && !isRefusal {
		s.env.Counts.StoreErrors++
	}
	if handle := s.router.work[w.For]; handle != nil {
		handle(w)
	}
}

// wakeTime is a time that is read without a lock.
type wakeTime struct{ ns atomic.Int64 }

func (t *wakeTime) get() time.Duration { return time.Duration(t.ns.Load()) }

func (t *wakeTime) set(at time.Duration) {
	if t.get() != at {
		t.ns.Store(int64(at))
	}
}

// lower sets the time to at if that is earlier, and reports whether it was.
func (t *wakeTime) lower(at time.Duration) bool {
	for old := t.ns.Load(); int64(at) < old; old = t.ns.Load() {
		if t.ns.CompareAndSwap(old, int64(at)) {
			return true
		}
	}
	return false
}
