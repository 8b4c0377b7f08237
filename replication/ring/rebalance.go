package ring

import (
	"cmp"
	"fmt"
	"slices"
)

// View is what the rebalance coordinator, the one node that calls [Steer], knows of the members.
// When a fact is unknown, each function must return the value that makes Steer wait: normally false
// or 0.
type View struct {
	Self       NodeID // the coordinator, for messages
	Alive      func(NodeID) bool
	Down       func(NodeID) bool   // confirmed down, not merely suspect
	Stored     func(NodeID) uint64 // last epoch that the member reports as durable
	KeepsHints func(NodeID) bool   // has pending hints as of that epoch; true if unknown
	Votes      func(NodeID) bool   // is a current voter, or a previous one during a voter change
	// Covered reports whether the first node has streamed all of the second node's data of the
	// partition; see [Duty]. Dropped reports whether a node has deleted the partition. Only reports
	// for the current partition epoch (Ownership.Since) and from the member's current disk may
	// count.
	Covered func(part Partition, who, whom NodeID) bool
	Dropped func(part Partition, who NodeID) bool
	// Faulty returns the node whose storage errors keep the given node from receiving or deleting
	// the partition, or "".
	Faulty func(part Partition, who NodeID) NodeID
	Bytes  func(Partition) int64 // size of the partition; negative if unknown
}

// Limits on the concurrent moves into and out of each node. A move may start if either limit allows
// it. Many small partitions can therefore move at once, so that a node joins an empty cluster
// within seconds, while large partitions do not overload the nodes.
const (
	maxConcurrentMoves = 2
	maxConcurrentBytes = 256 << 20
)

// Steer returns the topology after all rebalancing steps whose preconditions hold. If there is no
// such step, it returns nil and a message that tells the operator what rebalancing is waiting for.
// The message is empty if there is nothing to rebalance.
//
// The rebalance coordinator calls Steer repeatedly, and proposes each result to the voters. A step
// gives a joining member its share, takes a partition to the next [Phase] of its move, or removes a
// member that has left. The conditions that make a move safe are in moverules.go.
//
// A move goes from Planned through Copying and Switching to Rest. In the [Ownership] of a
// partition, From lists the old owners, To the new ones, and Left the nodes that have yet to delete
// their replicas. Since is the epoch of its last change.
func Steer(t *Topology, v View) (next *Topology, why string) {
	if t.Paused {
		// The pause is worth reporting only if there would otherwise be work to do.
		resumed := *t
		resumed.Paused = false
		next, why = Steer(&resumed, v)
		if next != nil || why != "" {
			why = "rebalancing is paused"
		}
		return nil, why
	}

	s := &rebalancer{View: v, t: t, in: map[NodeID]load{}, out: map[NodeID]load{},
		restoring: map[NodeID]bool{}}
	s.admitJoiners()
	if s.next == nil {
		s.advanceMoves()
		s.removeDeparted()
	}
	if s.next != nil {
		return s.next, ""
	}

	for _, why := range s.waits {
		if why != "" {
			return nil, why
		}
	}
	return nil, ""
}

// rebalancer holds the state of one call of Steer.
type rebalancer struct {
	View
	t       *Topology
	next    *Topology              // nil until a step is taken
	waits   [numWaitReasons]string // the first message for each wait reason
	in, out map[NodeID]load        // the moves that each node receives and sends

	restoring map[NodeID]bool // nodes that rebuild missing replicas, or are about to
	isStuck   bool            // a copy waits for a node that is down or whose store fails
}

// mutableNext returns the next topology, which it creates on first use.
func (s *rebalancer) mutableNext() *Topology {
	if s.next == nil {
		s.next = s.t.next()
	}
	return s.next
}

// load is the number and total size of a node's concurrent moves in one direction.
type load struct {
	moves int
	bytes int64
}

// Reasons for waiting, in the order in which Steer prefers to report them. A problem that needs the
// operator comes first, followed by the moves that are closest to completion.
const (
	waitsForStore = iota
	waitsToSwitch
	waitsToCopy
	waitsToBegin
	waitsToDrop
	waitsToLeave
	waitsToJoin
	waitsForOthers
	numWaitReasons
)

func (s *rebalancer) wait(reason int, format string, args ...any) {
	if s.waits[reason] == "" {
		s.waits[reason] = fmt.Sprintf(format, args...)
	}
}

// admitJoiners promotes the joining members that are alive to Full, and replans to give them their
// shares. It also replans if Replan is set and no move is in progress any more.
func (s *rebalancer) admitJoiners() {
	for i, m := range s.t.Members {
		if m.State == Joining && s.Alive(m.ID) {
			s.mutableNext().Members[i].State = Full
		} else if m.State == Joining {
			s.wait(waitsToJoin, "%s has joined but has not been seen alive yet", m.ID)
		}
	}

	isMoving := func(o Ownership) bool { return o.Moving() }
	hasAdmitted := s.next != nil
	if hasAdmitted || (s.t.Replan && !slices.ContainsFunc(s.t.Parts[:], isMoving)) {
		if err := s.mutableNext().replan("", ""); err != nil { // no member replaces another
			s.wait(waitsToSwitch, "cannot assign replicas: %v", err)
			s.next = nil
		}
	}
}

// advanceMoves advances each partition by at most one step. It counts the load of the moves in
// progress before it starts planned ones.
func (s *rebalancer) advanceMoves() {
	var planned []Partition
	for part := range Partition(Partitions) {
		o := &s.t.Parts[part]
		if o.Phase == Rest && len(o.Left) == 0 {
			continue
		}

		if o.Phase == Copying {
			s.reserve(part, o, true) // true: a running move counts even beyond the limits
			s.noteRestore(o)
		}

		// A move cannot start until the former owners, in Left, have deleted their replicas.
		if o.Phase == Planned && len(o.Left) == 0 {
			planned = append(planned, part)
		} else if next, isDue := s.step(part, o); isDue {
			next.Since = s.mutableNext().Epoch
			s.next.Parts[part] = next
		}
	}
	s.startMoves(planned)
}

// startMoves starts the planned moves that fit within the concurrency limits. Restoring replicas
// takes priority over rebalancing: a node that has replicas to restore, as source or target, starts
// no other move. The priority is suspended while a move is stuck, because restores may be queued
// behind that move indefinitely.
func (s *rebalancer) startMoves(planned []Partition) {
	missing := func(part Partition) int { return s.t.Parts[part].Missing(s.t.isLost) }
	slices.SortStableFunc(planned, func(a, b Partition) int { return missing(b) - missing(a) })
	isRestoring := func(id NodeID) bool { return s.restoring[id] }
	for _, part := range planned {
		o := &s.t.Parts[part]
		if down := s.firstDown(o.From, o.To); down != "" {
			s.wait(waitsToBegin, "partition %d waits for %s, which %s", part, down,
				s.absenceOf(down))
			continue
		}

		s.noteRestore(o)
		isRestore := missing(part) > 0
		if !isRestore && !s.isStuck && slices.ContainsFunc(s.busyWith(o), isRestoring) {
			s.wait(waitsForOthers, "partition %d waits until lost replicas are rebuilt", part)
			continue
		}

		isReserved := s.reserve(part, o, false) // false: a new move must fit the limits
		if !isReserved {
			s.wait(waitsForOthers, "partition %d waits for other partitions to finish streaming",
				part)
			continue
		}

		next := &s.mutableNext().Parts[part]
		next.Phase = Copying
		next.Since = s.next.Epoch
	}
}

// noteRestore marks the nodes of a move as restoring if it restores replicas.
func (s *rebalancer) noteRestore(o *Ownership) {
	if o.Missing(s.t.isLost) > 0 {
		for _, id := range s.busyWith(o) {
			s.restoring[id] = true
		}
	}
}

// busyWith returns the nodes that send or receive most of a move.
func (s *rebalancer) busyWith(o *Ownership) []NodeID {
	return slices.Concat(s.sources(o), without(o.To, o.From))
}

// firstDown returns the first node in lists that is neither alive nor declared dead, or "".
func (s *rebalancer) firstDown(lists ...[]NodeID) NodeID {
	for _, id := range slices.Concat(lists...) {
		if !s.Alive(id) && !s.t.isLost(id) {
			return id
		}
	}
	return ""
}

// reserve adds a move to the load of its sources and targets if all of them have capacity for it,
// or if force is set. It reports whether it did. A partition of unknown size counts as large.
func (s *rebalancer) reserve(part Partition, o *Ownership, force bool) bool {
	size := s.Bytes(part)
	if size < 0 {
		size = maxConcurrentBytes
	}

	hasCapacity := func(l load) bool {
		return l.moves < maxConcurrentMoves || l.bytes+size <= maxConcurrentBytes
	}
	from, to := s.sources(o), without(o.To, o.From)
	cannotSend := func(id NodeID) bool { return !hasCapacity(s.out[id]) }
	cannotReceive := func(id NodeID) bool { return !hasCapacity(s.in[id]) }
	if !force && (slices.ContainsFunc(from, cannotSend) || slices.ContainsFunc(to, cannotReceive)) {
		return false
	}

	for _, id := range from {
		s.out[id] = load{s.out[id].moves + 1, s.out[id].bytes + size}
	}
	for _, id := range to {
		s.in[id] = load{s.in[id].moves + 1, s.in[id].bytes + size}
	}
	return true
}

// sources returns the nodes that send most of the data of a move: the outgoing owners or, if none
// remains, the first owner that was not declared dead.
func (s *rebalancer) sources(o *Ownership) []NodeID {
	if outgoing := s.t.notLost(without(o.From, o.To)); len(outgoing) > 0 {
		return outgoing
	}
	stay := s.t.notLost(o.From)
	return stay[:min(1, len(stay))]
}

// step returns the next state of a partition, and whether the preconditions for that state hold.
// startMoves handles the transition from Planned to Copying.
func (s *rebalancer) step(part Partition, o *Ownership) (next Ownership, isDue bool) {
	next = *o
	switch o.Phase {
	case Copying:
		if s.isBlocked(o) { // suspend the move to keep writes available; it restarts later
			next.Phase = Planned
			next.Left = without(o.To, o.From)
			return next, true
		}
		// A duty says from which nodes (Whom) one receiver (Who) must stream the partition.
		for _, d := range o.Duties(s.t.isLost) {
			if !d.IsDone(func(whom NodeID) bool { return s.Covered(part, d.Who, whom) }) {
				s.waitForCopy(part, o, &d)
				return next, false
			}
		}
		next.Phase = Switching

	case Switching:
		// Wait until so many old owners have stored this phase that they can no longer serve
		// requests without the new owners; see Ownership.sealed.
		stored := func(id NodeID) bool { return s.Stored(id) >= o.Since }
		if !o.sealed(stored, s.t.isLost) {
			id := filter(s.t.notLost(o.From), func(id NodeID) bool { return !stored(id) })[0]
			s.wait(waitsToSwitch, "%s has yet to store the topology that reassigns partition %d%s",
				id, part, s.downSuffix(id))
			return next, false
		}
		// The move ends in phase Rest, and the outgoing owners have yet to delete their replicas.
		next = Ownership{From: o.To, Left: s.t.notLost(without(o.From, o.To))}

	default: // Rest or Planned: wait for the former owners to delete their replicas
		next.Left = filter(s.t.notLost(o.Left), func(id NodeID) bool {
			return !s.Dropped(part, id)
		})
		if len(next.Left) == len(o.Left) {
			if len(o.Left) > 0 {
				s.wait(waitsToDrop, "%s has yet to delete its old replica of partition %d%s",
					o.Left[0], part, s.downSuffix(o.Left[0]))
			}
			return next, false
		}
	}

	return next, true
}

// waitForCopy records why the duty d is not done.
func (s *rebalancer) waitForCopy(part Partition, o *Ownership, d *Duty) {
	faulty := s.Faulty(part, d.Who)
	s.isStuck = s.isStuck || faulty != "" || s.firstDown(d.Whom, []NodeID{d.Who}) != ""
	if faulty != "" {
		s.wait(waitsForStore, "%s cannot receive partition %d because of storage errors on %s; "+
			"see that node's log and kvd status", d.Who, part, faulty)
	}
	for _, id := range d.Whom {
		if s.Alive(d.Who) && s.Stored(id) < o.Since {
			s.wait(waitsToCopy, "before %s can receive partition %d, %s has to store the new "+
				"topology%s", d.Who, part, id, s.downSuffix(id))
		}
	}
	s.wait(waitsToCopy, "%s has yet to receive partition %d%s", d.Who, part, s.downSuffix(d.Who))
}

// isBlocked reports whether a move is the only reason why QUORUM writes fail: a majority of the old
// owners is up, but no majority of the new owners. Suspending such a move discards the data that it
// has copied.
func (s *rebalancer) isBlocked(o *Ownership) bool {
	isUp := func(id NodeID) bool { return !s.Down(id) && !s.t.isLost(id) }
	return !atLeast(o.To, isUp, majority(o.To)) && atLeast(o.From, isUp, majority(o.From))
}

// downSuffix returns the end of a wait message about a node: why it is absent, or "" if it is
// alive.
func (s *rebalancer) downSuffix(id NodeID) string {
	if s.Alive(id) {
		return ""
	}
	return ", but " + s.absenceOf(id)
}

// absenceOf says why a node is not alive. A node that the coordinator cannot reach need not be
// down: if only the link between the two is broken, its gossip still arrives by way of other nodes.
func (s *rebalancer) absenceOf(id NodeID) string {
	if s.Self == "" || s.Down(id) {
		return "is down"
	}
	return fmt.Sprintf("cannot be reached from %s", s.Self)
}

// removeDeparted removes the leaving and dead members that hold no data and are not voters. A
// leaving member must also have stored the current epoch, so that it no longer acts as a fallback
// replica, and must have delivered its hints. Otherwise it could leave with an acknowledged write.
func (s *rebalancer) removeDeparted() {
	for _, m := range s.t.Members {
		switch {
		case m.State != Leaving && m.State != Lost:
			// The member stays.

		case cmp.Or(s.next, s.t).holds(m.ID) && (m.State == Lost || !s.cannotDrop(m.ID)):
			// Its partitions have yet to be moved or deleted, which advanceMoves reports.

		case s.Votes(m.ID):
			s.wait(waitsToLeave, "%s cannot leave until another node replaces it as a voter", m.ID)

		case m.State == Leaving && s.Stored(m.ID) < s.t.Epoch:
			s.wait(waitsToLeave, "%s has yet to store the topology that decommissions it%s",
				m.ID, s.downSuffix(m.ID))

		case m.State == Leaving && s.KeepsHints(m.ID):
			s.wait(waitsToLeave, "%s has yet to deliver its pending hints", m.ID)

		default:
			next := s.mutableNext()
			at, _ := next.member(m.ID)
			next.Members = slices.Delete(next.Members, at, at+1)
			for part := range next.Parts {
				if o := &next.Parts[part]; slices.Contains(o.Left, m.ID) {
					o.Left = without(o.Left, []NodeID{m.ID})
					o.Since = next.Epoch
				}
			}
		}
	}
}

// cannotDrop reports whether a member's only remaining task is to delete partitions that their
// owners have fully streamed, and its storage fails to do so, typically because the disk is full.
// Such a member can safely be removed with the data on its disk, because only an empty disk may
// rejoin.
func (s *rebalancer) cannotDrop(id NodeID) bool {
	if s.next != nil {
		return false // the reports refer to the partition epochs in s.t
	}

	fails := false
	for part := range Partition(Partitions) {
		o := &s.t.Parts[part]
		if slices.Contains(o.Writers(), id) {
			return false
		}
		if !slices.Contains(o.Left, id) {
			continue
		}
		if !o.Relieved(func(owner NodeID) bool { return s.Covered(part, owner, id) }, s.t.isLost) {
			return false
		}
		fails = fails || s.Faulty(part, id) == id
	}

	return fails
}
