package core

import (
	"math/rand/v2"
	"sync"
	"time"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/settled"
	"kvd/replication/ring"
	"kvd/replication/stats"
)

// Shard is a part of a Core that runs independently of the others. The package comment describes
// the three kinds. A step is one call into a shard, which handles some inputs at a single instant.
// The control shard may lock a data shard while it holds its own lock; no other step holds two
// locks.
type Shard struct {
	wakeAt WakeTime // when the shard needs its next step

	Mutex     sync.Mutex // a stateless shard does not use it
	core      *Core
	Env       *env.Env
	Linear    *linear.Mode // the mode of linearizable buckets, also one of router.modes
	settled   *settled.Reader
	router    router
	modesNext time.Duration  // when the modes of a data shard need their next tick
	served    servedRequests // detects duplicates of forwarded requests; see served.go
	caches    parsedCaches   // the cache buckets of the topology; see caches.go
}

// newShard returns a data shard or a stateless shard. It may be called concurrently.
func (c *Core) newShard(number uint8, counts *stats.Counts, random *rand.Rand) *Shard {
	e := c.Env.NewShard(number, counts, random)
	s := &Shard{core: c, Env: e}
	proxy := c.Repair.Proxy(e)
	s.addModes(env.Guards{Gate: c.Topology.Manager.Gate(e), CatchUp: proxy, Backoff: proxy})
	return s
}

// addModes creates the shard's instance of each replication mode.
func (s *Shard) addModes(g env.Guards) {
	// A node cannot send MsgCompleteCommit to itself, so the modes also get its handler.
	g.CompleteCommit = func(_ ring.NodeID, m *env.Message) { s.Linear.CompleteCommit(m.Part) }
	g.Serve = s.serveInOwnShard
	s.router.add(env.Routes{
		Messages: env.MessageHandlers{env.MsgForward: s.forwardedHere,
			env.MsgForwarded: s.Env.ForwardResponse, env.MsgPing: s.Env.PingMessage,
			env.MsgCompleteCommit: g.CompleteCommit},
		Work: env.WorkHandlers{env.ForExplain: s.explainWork,
			env.ForJob: (*replica.Work).Continue},
	})
	s.settled = s.newSettledReader(g.CatchUp)
	s.router.add(s.settled.Routes())
	for _, spec := range s.core.modes {
		mode := spec.New(s.Env, g)
		s.router.add(mode.Routes())
		s.router.modes = append(s.router.modes, mode)
		if lm, ok := mode.(*linear.Mode); ok {
			s.Linear = lm
		}
	}
}

// stepData runs one step of a data shard, and appends its effects to out.
func (s *Shard) stepData(now env.Instant, inputs []input, out *env.Output) {
	s.Mutex.Lock()
	s.begin(now, out)
	s.followView()
	s.dispatch(inputs)
	s.Env.WakeDue()
	s.settled.Flush()
	if s.Env.Now.Since >= s.modesNext {
		s.modesNext = s.tickModes()
	}
	s.wakeAt.Set(min(s.modesNext, s.Env.NextTimer()))
	s.end(inputs, out)
	s.Mutex.Unlock()
}

// stepStateless runs one step of a stateless shard, which only the calling goroutine may use.
func (s *Shard) stepStateless(now env.Instant, inputs []input, out *env.Output) {
	s.begin(now, out)
	s.Env.Refresh()
	s.dispatch(inputs)
	s.end(inputs, out)
}

// begin starts a step, and lends out to the Env. The caller has read the clock before it waited for
// the shard, so an earlier step may have had a later time. The shard then keeps that later time.
func (s *Shard) begin(now env.Instant, out *env.Output) {
	if now.Since >= s.Env.Now.Since {
		s.Env.Now = now
		s.Env.Clocks.Observe(now)
	}
	s.Env.Output = *out
}

// end returns the output that begin has lent, with the effects of the step, and recycles the Work
// among the inputs.
func (s *Shard) end(inputs []input, out *env.Output) {
	*out = s.Env.Output
	s.Env.Output = env.Output{}
	for i := 0; out.Recycles && i < len(inputs); i++ {
		if w := inputs[i].work; w != nil {
			s.Env.Reuse(w)
		}
	}
}

// followView adopts the latest view, and notifies the modes of the changes that concern them.
func (s *Shard) followView() {
	e := s.Env
	place := e.Place
	topology := e.Topology
	if !e.Refresh() {
		return
	}

	s.modesNext = 0
	if e.Place != place {
		for part := range ring.Partition(ring.Partitions) {
			if env.ShardOf(part) == e.Shard && e.Place.EpochOf(part) != place.EpochOf(part) {
				s.router.ownersChanged(part, place)
			}
		}
	}

	if e.Topology.Buckets != topology.Buckets {
		s.router.rulesChanged()
	}
}

// tickModes returns when the modes need their next tick.
func (s *Shard) tickModes() time.Duration {
	next := env.Never
	for _, m := range s.router.modes {
		next = min(next, m.Tick())
	}
	return next
}

func (s *Shard) dispatch(inputs []input) {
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
func (s *Shard) message(from ring.NodeID, m *env.Message) {
	e := s.Env
	handle := s.router.messages[m.Kind]
	if m.Kind >= env.FirstModeKind && handle == nil {
		// The message belongs to a replication mode that this node does not have.
		e.Counts.Malformed++
		return
	}
	if e.IsCutOff(m.Kind) || !s.acceptsSender(from, m) {
		return
	}

	if int(m.Kind) < len(e.Counts.Received) {
		e.Counts.Received[m.Kind]++
	}
	if e.MayBeAnonymous(m) {
		// The sender may not know yet that authentication is enabled. The topology tells it.
		e.SendTopology(from)
		return
	}

	if e.CheckEpoch(from, m) && handle != nil {
		handle(from, m)
	}
}

// confirmed passes the response to a MsgConfirm to a data shard. A stateless shard receives the
// same message, and is the one that reacts if it is invalid.
func (s *Shard) confirmed(from ring.NodeID, m *env.Message) {
	if s.isFromMember(from, m) && !s.Env.MayBeAnonymous(m) {
		s.Linear.Confirmed(from, m)
	}
}

// isFromMember reports whether a message comes from a member of this cluster and generation that is
// not excluded. Unlike acceptsSender, it has no side effects.
func (s *Shard) isFromMember(from ring.NodeID, m *env.Message) bool {
	l := s.Env.Links[from]
	return l != nil && m.Cluster == s.Env.Mark && !l.IsExcluded()
}

// acceptsSender is Core.checkSender for any shard. The control shard is involved only if the
// message is rejected, or changes what the node knows about the sender.
func (s *Shard) acceptsSender(from ring.NodeID, m *env.Message) bool {
	e := s.Env
	if e.Shard == env.Control {
		return s.core.checkSender(from, m)
	}
	l := e.Links[from]
	isAccepted := s.isFromMember(from, m)
	if isAccepted {
		l.Heard(e.Now.Since)
	}
	if !isAccepted || l.Standing != env.Accepting || l.State.Liveness != gossip.Alive {
		header := &env.Message{Kind: m.Kind, Cluster: m.Cluster}
		e.Post(env.Control, func() { s.core.checkSender(from, header) })
	}
	return isAccepted
}

// workDone handles a Work event. A Work that needs a sync has two: when it is visible and when it
// is durable. The first is withheld while the Work awaits the sync of a multi-key batch, because no
// object of a batch may leave the node before it is durable; see batch.go in package quorum.
func (s *Shard) workDone(w *replica.Work) {
	// A write may have added to the change feed, whose watchers wait in the control shard.
	if s.core.feed.ClaimWoken() {
		s.Env.Post(env.Control, s.core.feed.RespondToWoken)
	}

	isLast := w.Result.Durable || w.Result.Err != nil
	if isLast {
		s.Env.Replica.Finish(w)
	}
	if w.AwaitsSync() && !isLast {
		return
	}

	s.Env.NoteWork(w)
	if w.AwaitsSync() && w.Kind == replica.WorkUpdate { // deliver the withheld first event
		result := w.Result
		w.Result.Err = nil
		w.Result.Durable = false
		s.deliver(w)
		w.Result = result
	}
	s.deliver(w)
}

// deliver passes the result of a Work to the subsystem that requested it.
func (s *Shard) deliver(w *replica.Work) {
	if w.Result.Err != nil && !replica.IsRefusal(w.Result.Err) {
		s.Env.Counts.StoreErrors++
	}
	if handle := s.router.work[w.For]; handle != nil {
		handle(w)
	}
}
