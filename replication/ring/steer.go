package ring

import (
	"cmp"
	"fmt"
	"slices"
)

// View is what the steward knows of the members. Whatever it does not know for sure is false or 0.
type View struct {
	Alive      func(NodeID) bool
	Down       func(NodeID) bool   // for sure, not only silent for a moment
	Stored     func(NodeID) uint64 // the last epoch that the member says it has stored
	KeepsHints func(NodeID) bool   // as the member says since it stored that epoch
	Votes      func(NodeID) bool   // a voter of the register, or one before the last change of them
	// Covered and Dropped are reports that name the partition's present stamp, of the disk that the
	// member has: who holds all that whom held; who has dropped the partition.
	Covered func(part Partition, who, whom NodeID) bool
	Dropped func(part Partition, who NodeID) bool
	Faulty  func(part Partition, who NodeID) NodeID // whose store keeps who from copying it
	Bytes   func(Partition) int64                   // negative if not known
}

// How much may move at once, into a node and out of it: some partitions, or more while they are
// small. So an empty cluster takes a node in within seconds, and a full one is not choked.
const (
	maxConcurrentMoves = 2
	maxConcurrentBytes = 256 << 20
)

// Steer returns the topology in which all steps are taken that are due. If there are none it
// returns nil, and why the first move that waits does so, in words for people; "" if nothing moves.
func Steer(t *Topology, v View) (next *Topology, why string) {
	if t.Paused {
		resumed := *t
		resumed.Paused = false
		if next, why = Steer(&resumed, v); next != nil || why != "" {
			why = "rebalancing is paused"
		}
		return nil, why
	}
	s := &rebalancer{View: v, t: t, in: map[NodeID]load{}, out: map[NodeID]load{},
		restoring: map[NodeID]bool{}}
	if s.admitJoiners(); s.next == nil {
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

type rebalancer struct {
	View
	t       *Topology
	next    *Topology              // nil as long as nothing is due
	waits   [numWaitReasons]string // the first reason of each kind
	in, out map[NodeID]load

	restoring map[NodeID]bool // nodes that restore replicas, or are about to
	isStuck   bool            // a copy waits for a node that is down or whose store fails
}

// mutableNext returns the next topology, to take a step in.
func (s *rebalancer) mutableNext() *Topology {
	if s.next == nil {
		s.next = s.t.next()
	}
	return s.next
}

type load struct {
	moves int
	bytes int64
}

// What moves wait for: what needs somebody's help, then the nearest to its end first.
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

// admitJoiners gives a share to those who join and are alive, and chooses owners anew when all moves
// have ended that were under way when that was done last.
func (s *rebalancer) admitJoiners() {
	for i, m := range s.t.Members {
		if m.State == Joining && s.Alive(m.ID) {
			s.mutableNext().Members[i].State = Full
		} else if m.State == Joining {
			s.wait(waitsToJoin, "%s has joined but has not been seen alive yet", m.ID)
		}
	}
	isMoving := func(o Ownership) bool { return o.Moving() }
	if s.next != nil || s.t.Replan && !slices.ContainsFunc(s.t.Parts[:], isMoving) {
		if err := s.mutableNext().replan("", ""); err != nil {
			s.wait(waitsToSwitch, "cannot assign replicas: %v", err)
			s.next = nil
		}
	}
}

// advanceMoves takes the step of each partition that is due. Those that have lost a copy begin first.
func (s *rebalancer) advanceMoves() {
	var wait []Partition
	for part := range Partition(Partitions) {
		o := &s.t.Parts[part]
		if o.Phase == Rest && len(o.Left) == 0 {
			continue
		}
		if o.Phase == Copying {
			s.reserve(part, o, true)
			s.noteRestore(o)
		}
		if o.Phase == Planned && len(o.Left) == 0 {
			wait = append(wait, part)
		} else if next, isDue := s.step(part, o); isDue {
			next.Since = s.mutableNext().Epoch
			s.next.Parts[part] = next
		}
	}
	s.startMoves(wait)
}

// startMoves starts the planned moves that there is room for. Restoring replicas goes before
// rebalancing: a node that has replicas to restore, as source or target, begins no other move. That
// holds only while no move is stuck, since restores may be queued behind it indefinitely.
func (s *rebalancer) startMoves(planned []Partition) {
	missing := func(part Partition) int { return s.t.Parts[part].Missing(s.t.isLost) }
	slices.SortStableFunc(planned, func(a, b Partition) int { return missing(b) - missing(a) })
	isRestoring := func(id NodeID) bool { return s.restoring[id] }
	for _, part := range planned {
		o := &s.t.Parts[part]
		if down := s.firstDown(o.From, o.To); down != "" {
			s.wait(waitsToBegin, "partition %d waits for %s, which is down", part, down)
			continue
		}
		s.noteRestore(o)
		switch {
		case missing(part) == 0 && !s.isStuck && slices.ContainsFunc(s.busyWith(o), isRestoring):
			s.wait(waitsForOthers, "partition %d waits until lost replicas are rebuilt", part)
		case !s.reserve(part, o, false):
			s.wait(waitsForOthers, "partition %d waits for other partitions to finish streaming",
				part)
		default:
			next := &s.mutableNext().Parts[part]
			next.Phase, next.Since = Copying, s.next.Epoch
		}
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

// firstDown returns the first node of lists that is not alive, and not lost either.
func (s *rebalancer) firstDown(lists ...[]NodeID) NodeID {
	for _, id := range slices.Concat(lists...) {
		if !s.Alive(id) && !s.t.isLost(id) {
			return id
		}
	}
	return ""
}

// reserve reports whether the nodes that a partition moves between have room for one move more,
// and counts it if so, or in any case.
func (s *rebalancer) reserve(part Partition, o *Ownership, force bool) bool {
	size := s.Bytes(part)
	if size < 0 {
		size = maxConcurrentBytes
	}
	hasCapacity := func(l load) bool {
		return l.moves < maxConcurrentMoves || l.bytes+size <= maxConcurrentBytes
	}
	from, to := s.sources(o), without(o.To, o.From)
	if !force && (slices.ContainsFunc(from, func(id NodeID) bool { return !hasCapacity(s.out[id]) }) ||
		slices.ContainsFunc(to, func(id NodeID) bool { return !hasCapacity(s.in[id]) })) {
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

// sources returns who gives most of what is copied: those who leave, else the first owner.
func (s *rebalancer) sources(o *Ownership) []NodeID {
	if outgoing := s.t.notLost(without(o.From, o.To)); len(outgoing) > 0 {
		return outgoing
	}
	stay := s.t.notLost(o.From)
	return stay[:min(1, len(stay))]
}

// step takes a partition that does not wait to be copied one step on, if that is due.
func (s *rebalancer) step(part Partition, o *Ownership) (next Ownership, isDue bool) {
	next = *o
	switch o.Phase {
	case Copying:
		if s.isBlocked(o) { // no write would succeed: it is begun anew when they are back
			next.Phase, next.Left = Planned, without(o.To, o.From)
			return next, true
		}
		for _, d := range o.Duties(s.t.isLost) {
			if !d.IsDone(func(whom NodeID) bool { return s.Covered(part, d.Who, whom) }) {
				s.waitForCopy(part, o, &d)
				return next, false
			}
		}
		next.Phase = Switching
	case Switching:
		stored := func(id NodeID) bool { return s.Stored(id) >= o.Since }
		if !o.Sealed(stored, s.t.isLost) {
			id := filter(s.t.notLost(o.From), func(id NodeID) bool { return !stored(id) })[0]
			s.wait(waitsToSwitch, "%s has yet to store the topology that reassigns partition %d%s",
				id, part, s.downSuffix(id))
			return next, false
		}
		next = Ownership{From: o.To, Left: s.t.notLost(without(o.From, o.To))}
	default:
		next.Left = filter(s.t.notLost(o.Left), func(id NodeID) bool { return !s.Dropped(part, id) })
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

// waitForCopy notes why a duty is not done.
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

// isBlocked reports whether too many are down for writes of a partition that is being copied, and
// not too many for writes that its old owners take alone. What was copied is lost then.
func (s *rebalancer) isBlocked(o *Ownership) bool {
	isUp := func(id NodeID) bool { return !s.Down(id) && !s.t.isLost(id) }
	return !atLeast(o.To, isUp, majority(o.To)) && atLeast(o.From, isUp, majority(o.From))
}

func (s *rebalancer) downSuffix(id NodeID) string {
	if s.Alive(id) {
		return ""
	}
	return ", but is down"
}

// removeDeparted lets members go that are to leave and hold nothing. One that was not given up has to know
// that it leaves, and so stands in for nobody any more, and to have handed over what it kept.
func (s *rebalancer) removeDeparted() {
	for _, m := range s.t.Members {
		switch {
		case m.State != Leaving && m.State != Lost:
		case cmp.Or(s.next, s.t).holds(m.ID) && (m.State == Lost || !s.cannotDrop(m.ID)):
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
					o.Left, o.Since = without(o.Left, []NodeID{m.ID}), next.Epoch
				}
			}
		}
	}
}

// cannotDrop reports whether all that is left for a member to do is to delete partitions that their
// owners have taken over completely, and its store refuses that: its disk is full, typically. Such
// a member can be removed with the data on its disk, because only an empty disk may join again.
func (s *rebalancer) cannotDrop(id NodeID) bool {
	if s.next != nil {
		return false // reports are about the stamps of s.t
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
