package register

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"

	"kvd/replication/ring"
)

// mistakes are rules that a schedule leaves out: those of proposals, and those of whoever uses this
// package.
type mistakes struct {
	off ruleSwitches

	breaksPromises bool // a voter forgets its promise when it is asked to accept
	hidesAccepted  bool // a voter does not say when it accepted what it has
	syncsLate      bool // an answer does not wait for the record
	keepsNumber    bool // an emptied disk has the number that it had
	returnsToCopy  bool // a disk goes back to a copy of itself
}

const (
	scheduleNodes = 5
	scheduleSteps = 400
	firstVoters   = 3 // the nodes that vote at first, or found the cluster
	messagesMax   = 60
)

// A schedule is a register on five nodes, of which three vote at first, and what befalls it, drawn
// from one seed: messages that are late, lost or come twice, disks that are lost one after another,
// nodes that stop and start again. The nodes change its data, which is the list of these changes,
// and its voters. Of two values that are chosen, one has to follow the other.
type schedule struct {
	rng      *rand.Rand
	wrong    mistakes
	founding Value // what the cluster is founded with, if it is
	nodes    [scheduleNodes]node
	works    [3]*work
	messages []sent
	disks    uint64 // numbers that were given out
	changes  uint32
	rounds   map[Ballot]*round
	last     Ballot // the last that was chosen
	ended    Ballot // the last with which a change was made
	figures  figures
	failure  string

	isEncoded bool // messages travel as bytes
	// How restless it is: one of quit proposals gives way to another, one of lose messages is lost,
	// one overtakes up to late others, and one of eager refusals is followed by the next round.
	quit, lose, late, eager int
}

type figures struct{ made, refused, doubtful, voters, lost, healed int }

func (f *figures) add(o figures) {
	f.made, f.refused, f.doubtful = f.made+o.made, f.refused+o.refused, f.doubtful+o.doubtful
	f.voters, f.lost, f.healed = f.voters+o.voters, f.lost+o.lost, f.healed+o.healed
}

type node struct {
	self    Voter
	record  Record // of its voter
	durable Record // what is left of that after a stop
	copy    Record
	known   Value // the last that it knows to be chosen
	isTold  bool  // that the founding is over
}

// work is a proposal of a node.
type work struct {
	*Proposal
	node  int
	begun Ballot // what had ended before
	seen  Ballot // chosen, by its own count
}

type sent struct {
	work *work
	msg  Message
}

// round is what was proposed under one ballot.
type round struct {
	parent        Ballot
	value, before Value
	accepted      []Voter
}

var errCondition = errors.New("the condition is not met")

func newSchedule(seed uint64, wrong mistakes) *schedule {
	rng := rand.New(rand.NewPCG(seed, 11))
	s := &schedule{rng: rng, wrong: wrong, isEncoded: seed%16 == 0,
		quit: 1 + rng.IntN(30), lose: 3 + rng.IntN(30), late: 4 + rng.IntN(40), eager: 1 + rng.IntN(10)}
	first := Value{Turn: 1}
	var names []ring.NodeID
	for i := range s.nodes {
		s.disks++
		self := Voter{ring.NodeID('a' + rune(i)), s.disks}
		if s.nodes[i].self = self; i < firstVoters {
			names = append(names, self.Node)
			first.Voters = append(first.Voters, self)
		}
	}
	if rng.IntN(3) == 0 {
		s.founding = Founding(names, nil)
		first = s.founding
	}
	for i := range s.nodes {
		n := &s.nodes[i]
		if n.known = first; i < firstVoters {
			n.record.Value = first
			n.durable, n.copy = n.record, n.record
		}
	}
	s.rounds = map[Ballot]*round{{}: {value: first}}
	return s
}

func (s *schedule) failf(format string, args ...any) {
	if s.failure == "" {
		s.failure = fmt.Sprintf(format, args...)
	}
}

func (s *schedule) run() {
	begin := 1 + s.rng.IntN(16)
	for range scheduleSteps {
		i := s.rng.IntN(scheduleNodes)
		n := &s.nodes[i]
		switch k := s.rng.IntN(200); {
		case k < begin:
			if slot := s.rng.IntN(len(s.works)); s.works[slot] == nil || s.rng.IntN(s.quit) == 0 {
				s.begin(slot, i)
			}
		case k < 20:
			if w := s.works[s.rng.IntN(len(s.works))]; w != nil {
				s.send(w, w.Next())
			}
		case k < 21:
			s.empty(i)
		case k < 22:
			s.stop(i)
		case k < 23:
			for i := range s.nodes {
				s.nodes[i].copy = s.nodes[i].record
			}
		case k < 24:
			if s.wrong.returnsToCopy {
				n.record = n.copy
			}
		case k < 30: // what is chosen is told
			if o := &s.nodes[s.rng.IntN(scheduleNodes)]; o.known.Turn > n.known.Turn {
				n.known = o.known
			}
		case k < 32:
			n.durable = n.record
		default:
			s.deliver()
		}
	}
	s.heal()
}

// begin has a node propose something.
func (s *schedule) begin(slot, i int) {
	n := &s.nodes[i]
	if n.known.Turn == 0 {
		return // nobody has told it yet
	}
	s.changes++
	p := NewProposal("k", n.self.Node, uint64(s.changes), n.known, s.change(s.changes))
	p.off = s.wrong.off
	s.works[slot] = &work{Proposal: p, node: i, begun: s.ended}
	s.send(s.works[slot], p.Next())
}

func (s *schedule) change(number uint32) Change {
	add := func(v Value) (Value, error) {
		v.Data = binary.BigEndian.AppendUint32(slices.Clip(v.Data), number)
		return v, nil
	}
	switch s.rng.IntN(8) {
	case 0:
		return Read
	case 1:
		return func(Value) (Value, error) { return Value{}, errCondition }
	case 2, 3, 4:
		return add
	}
	var voters []Voter
	for _, i := range s.rng.Perm(scheduleNodes)[:1+s.rng.IntN(3)] {
		voters = append(voters, s.nodes[i].self)
	}
	return func(v Value) (Value, error) {
		v.Voters = voters
		return add(v)
	}
}

// empty replaces the disk of a node by an empty one or by a copy of it, if most of the last voters
// live on. While a cluster is founded there is nothing to lose.
func (s *schedule) empty(i int) {
	var others []Voter
	isTold := false
	for j := range s.nodes {
		if o := &s.nodes[j]; j != i {
			others = append(others, o.self)
			isTold = isTold || o.isTold || o.known.Turn > 1 || o.record.Value.Turn > 2
		}
	}
	last := &s.rounds[s.last].value
	if last.Voters[0].Disk != 0 && !(isMost(last.Voters, others) && isMost(last.Before, others)) {
		return
	}
	s.figures.lost++
	s.stop(i)
	self := s.nodes[i].self
	if !s.wrong.keepsNumber {
		s.disks++
		self.Disk = s.disks
	}
	old := s.nodes[i].copy
	s.nodes[i] = node{self: self, isTold: isTold}
	if s.rng.IntN(4) == 0 && !isBootstrap(old.Value.Voters) {
		s.nodes[i].record, s.nodes[i].durable = old, old
	} else if n := &s.nodes[i]; i < firstVoters && s.founding.Turn > 0 && !isTold {
		n.record.Value, n.durable.Value, n.known = s.founding, s.founding, s.founding
	} else if s.founding.Turn > 0 {
		n.known = s.founding
	}
}

// isMost counts anew, not as proposals do.
func isMost(voters, of []Voter) bool {
	n := 0
	for _, v := range voters {
		for _, o := range of {
			if o == v || v.Disk == 0 && o.Node == v.Node {
				n++
				break
			}
		}
	}
	if len(voters) > 0 && voters[0].Disk == 0 {
		return n == len(voters)
	}
	return n > len(voters)/2 || len(voters) == 0
}

// stop ends a node and starts it again.
func (s *schedule) stop(i int) {
	if s.wrong.syncsLate {
		s.nodes[i].record = s.nodes[i].durable
	}
	for slot, w := range s.works {
		if w != nil && w.node == i {
			s.works[slot] = nil
		}
	}
}

// send gives messages of a proposal to the network, and notes what is proposed.
func (s *schedule) send(w *work, all []Message) {
	for _, m := range all {
		if m.Kind == Accept && s.rounds[m.Ballot] == nil {
			s.rounds[m.Ballot] = &round{parent: w.foundAt, value: w.next, before: w.found}
		}
		s.post(sent{w, m})
	}
}

func (s *schedule) post(m sent) {
	if len(s.messages) == messagesMax {
		s.messages = slices.Delete(s.messages, 0, 1)
	}
	s.messages = append(s.messages, m)
}

// deliver has one of the messages that are under way come.
func (s *schedule) deliver() {
	if len(s.messages) == 0 {
		return
	}
	i := len(s.messages) - 1 - s.rng.IntN(min(len(s.messages), s.late))
	m := s.messages[i]
	if s.rng.IntN(8) > 0 { // else it comes once more
		s.messages = slices.Delete(s.messages, i, i+1)
	}
	if s.rng.IntN(s.lose) > 0 {
		s.receive(m)
	}
}

func (s *schedule) receive(m sent) {
	if s.isEncoded {
		var err error
		if m.msg, err = DecodeMessage(m.msg.AppendTo(nil)); err != nil {
			s.failf("%v", err)
		}
	}
	if m.msg.Kind != Prepare && m.msg.Kind != Accept {
		s.answer(m.work, &m.msg)
		return
	}
	n := &s.nodes[m.msg.Voter.Node[0]-'a']
	if s.wrong.breaksPromises && m.msg.Kind == Accept {
		n.record.Promised = Ballot{}
	}
	next, answer, ok := n.record.Vote(n.self, &m.msg)
	if !ok {
		return
	}
	if n.record = next; !s.wrong.syncsLate {
		n.durable = next
	}
	if answer.Kind == Accepted {
		s.accepted(answer.Ballot, n.self)
	}
	if s.wrong.hidesAccepted {
		answer.Last = Ballot{}
	}
	s.post(sent{m.work, answer})
}

// accepted notes that a voter has accepted what was proposed under a ballot.
func (s *schedule) accepted(b Ballot, by Voter) {
	r := s.rounds[b]
	if slices.Contains(r.accepted, by) {
		return
	}
	r.accepted = append(r.accepted, by)
	if isMost(r.value.Voters, r.accepted) && isMost(r.value.Before, r.accepted) &&
		isMost(r.before.Voters, r.accepted) && isMost(r.before.Before, r.accepted) {
		s.chosen(b)
	}
}

func (s *schedule) chosen(b Ballot) {
	early, late := s.last, b
	if late.Compare(early) < 0 {
		early, late = late, early
	}
	if !s.follows(late, early) {
		s.failf("%v and %v are chosen, and neither follows the other", early, late)
	}
	s.last = late
	made := map[uint32]bool{}
	for data := s.rounds[b].value.Data; len(data) > 0; data = data[4:] {
		number := binary.BigEndian.Uint32(data)
		if made[number] {
			s.failf("change %d is made twice", number)
		}
		made[number] = true
	}
}

func (s *schedule) follows(late, early Ballot) bool {
	for late.Compare(early) > 0 {
		late = s.rounds[late].parent
	}
	return late == early
}

// answer gives a proposal an answer, and looks at what it takes for chosen.
func (s *schedule) answer(w *work, m *Message) {
	slot := slices.Index(s.works[:], w)
	if slot < 0 {
		return
	}
	s.send(w, w.Answer(m))
	if m.Kind == Refused && m.Ballot == w.ballot && s.rng.IntN(s.eager) == 0 {
		s.send(w, w.Next())
	}
	if w.chosenAt == w.seen {
		return
	}
	w.seen = w.chosenAt
	s.chosen(w.chosenAt)
	if !w.isDecided {
		return
	}
	if !s.follows(w.chosenAt, w.begun) {
		s.failf("%v had ended before %v began, which does not follow it", w.begun, w.chosenAt)
	}
	if w.chosenAt.Compare(s.ended) > 0 {
		s.ended = w.chosenAt
	}
	if w.IsDone() {
		s.works[slot] = nil
		s.done(w)
	}
}

func (s *schedule) done(w *work) {
	v, err := w.Result()
	if n := &s.nodes[w.node]; v.Turn > n.known.Turn {
		n.known = v
	}
	switch {
	case errors.Is(err, errCondition):
		s.figures.refused++
	case errors.Is(err, ErrInDoubt):
		s.figures.doubtful++
	case err != nil:
		s.failf("%v: %v", w.ballot, err)
	default:
		s.figures.made++
	}
	if w.found.Before != nil {
		s.figures.voters++
	}
}

// heal ends all troubles: a read has to succeed, if most of all voters that may count live on.
func (s *schedule) heal() {
	var alive []Voter
	for i := range s.nodes {
		alive = append(alive, s.nodes[i].self)
	}
	last := s.rounds[s.last].value
	for i := range s.nodes {
		for _, v := range []*Value{&last, &s.nodes[i].record.Value} {
			if isBootstrap(last.Voters) || !isMost(v.Voters, alive) || !isMost(v.Before, alive) {
				return
			}
		}
	}
	s.figures.healed++
	w := &work{Proposal: NewProposal("k", "a", 1<<40, last, Read), begun: s.ended}
	s.works = [3]*work{w}
	for range 3 {
		s.messages = nil
		s.send(w, w.Next())
		for len(s.messages) > 0 {
			m := s.messages[0]
			s.messages = s.messages[1:]
			s.receive(m)
		}
	}
	if !w.IsDone() {
		s.failf("all is well, and a read does not end: %+v", w.Proposal)
	}
}
