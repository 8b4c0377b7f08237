package register

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"

	"kvd/replication/ring"
)

// mistakes lists the rules that a schedule breaks: rules of the acceptors, and requirements on the
// caller of this package. Seeded bugs in cmd/kvprove/museum break the rules of the proposer.
type mistakes struct {
	breaksPromises bool // an acceptor ignores its promise when it receives an Accept
	hidesAccepted  bool // an acceptor does not report the ballot of its value
	syncsLate      bool // a response is sent before the record is durable
	keepsNumber    bool // an erased disk keeps its ID
	returnsToCopy  bool // a disk is restored from a copy and keeps its ID
}

const (
	scheduleNodes = 5
	scheduleSteps = 400
	firstVoters   = 3 // number of initial voters
	maxMessages   = 60
)

// A schedule is a random run of one register on five nodes, three of which vote initially. The seed
// determines delayed, lost and duplicated messages, successive disk losses, and restarts. Proposals
// change the voters and the data, which is the list of all changes. Of any two chosen values, one
// must be based on the other.
type schedule struct {
	rng      *rand.Rand
	wrong    mistakes
	initial  Value // the bootstrap value, if the run includes bootstrap
	nodes    [scheduleNodes]node
	works    [3]*work
	messages []sent
	disks    uint64 // last disk ID that was assigned
	changes  uint32
	rounds   map[Ballot]*round
	last     Ballot // highest chosen ballot
	ended    Ballot // highest ballot that has decided a change
	figures  stats
	failure  string

	isEncoded bool // messages are encoded and decoded
	// Fault rates: one in quit proposals is replaced by another, one in lose messages is lost, a
	// message overtakes up to late others, and one in eager refusals starts the next round.
	quit, lose, late, eager int
}

type stats struct{ made, refused, doubtful, voters, lost, healed int }

func (f *stats) add(o stats) {
	f.made, f.refused, f.doubtful = f.made+o.made, f.refused+o.refused, f.doubtful+o.doubtful
	f.voters, f.lost, f.healed = f.voters+o.voters, f.lost+o.lost, f.healed+o.healed
}

type node struct {
	self              Voter
	record            Record // the acceptor's state
	durable           Record // the state that survives a restart
	copy              Record
	known             Value // last value that the node knows to be chosen
	knowsBootstrapped bool  // the node knows that bootstrap has finished
}

// work is a running proposal of a node.
type work struct {
	*Proposal
	node  int
	begun Ballot // schedule.ended when the proposal started
	seen  Ballot // last ballot that the proposal considers chosen
}

type sent struct {
	work *work
	msg  Message
}

// round records what was proposed in one ballot.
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
	first := Value{Version: 1}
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
		s.initial = BootstrapValue(names, nil)
		first = s.initial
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
			s.eraseDisk(i)
		case k < 22:
			s.restart(i)
		case k < 23:
			for i := range s.nodes {
				s.nodes[i].copy = s.nodes[i].record
			}
		case k < 24:
			if s.wrong.returnsToCopy {
				n.record = n.copy
			}
		case k < 30: // gossip a chosen value
			if o := &s.nodes[s.rng.IntN(scheduleNodes)]; o.known.Version > n.known.Version {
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

// begin starts a proposal on a node.
func (s *schedule) begin(slot, i int) {
	n := &s.nodes[i]
	if n.known.Version == 0 {
		return // the node knows no value yet
	}
	s.changes++
	p := NewProposal("k", n.self.Node, uint64(s.changes), n.known, s.change(s.changes))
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

// eraseDisk replaces the disk of a node with an empty disk or a copy, provided that a majority of the
// voters survives. During bootstrap there is nothing to lose, so any disk may be replaced.
func (s *schedule) eraseDisk(i int) {
	var others []Voter
	isTold := false
	for j := range s.nodes {
		if o := &s.nodes[j]; j != i {
			others = append(others, o.self)
			isTold = isTold || o.knowsBootstrapped || o.known.Version > 1 || o.record.Value.Version > 2
		}
	}
	last := &s.rounds[s.last].value
	if last.Voters[0].Disk != 0 && !(hasMajority(last.Voters, others) && hasMajority(last.Before, others)) {
		return
	}
	s.figures.lost++
	s.restart(i)
	self := s.nodes[i].self
	if !s.wrong.keepsNumber {
		s.disks++
		self.Disk = s.disks
	}
	old := s.nodes[i].copy
	s.nodes[i] = node{self: self, knowsBootstrapped: isTold}
	if s.rng.IntN(4) == 0 && !isBootstrap(old.Value.Voters) {
		s.nodes[i].record, s.nodes[i].durable = old, old
	} else if n := &s.nodes[i]; i < firstVoters && s.initial.Version > 0 && !isTold {
		n.record.Value, n.durable.Value, n.known = s.initial, s.initial, s.initial
	} else if s.initial.Version > 0 {
		n.known = s.initial
	}
}

// hasMajority is a quorum check that is independent of the code under test.
func hasMajority(voters, of []Voter) bool {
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

// restart restarts a node.
func (s *schedule) restart(i int) {
	if s.wrong.syncsLate {
		s.nodes[i].record = s.nodes[i].durable
	}
	for slot, w := range s.works {
		if w != nil && w.node == i {
			s.works[slot] = nil
		}
	}
}

// send passes the messages of a proposal to the network, and records the proposed value.
func (s *schedule) send(w *work, all []Message) {
	for _, m := range all {
		if m.Kind == Accept && s.rounds[m.Ballot] == nil {
			s.rounds[m.Ballot] = &round{parent: w.foundAt, value: w.next, before: w.found}
		}
		s.post(sent{w, m})
	}
}

func (s *schedule) post(m sent) {
	if len(s.messages) == maxMessages {
		s.messages = slices.Delete(s.messages, 0, 1)
	}
	s.messages = append(s.messages, m)
}

// deliver delivers one of the messages in flight.
func (s *schedule) deliver() {
	if len(s.messages) == 0 {
		return
	}
	i := len(s.messages) - 1 - s.rng.IntN(min(len(s.messages), s.late))
	m := s.messages[i]
	if s.rng.IntN(8) > 0 { // else it is duplicated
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
		s.onResponse(m.work, &m.msg)
		return
	}
	n := &s.nodes[m.msg.Voter.Node[0]-'a']
	if s.wrong.breaksPromises && m.msg.Kind == Accept {
		n.record.Promised = Ballot{}
	}
	next, response, ok := n.record.Vote(n.self, &m.msg)
	if !ok {
		return
	}
	if n.record = next; !s.wrong.syncsLate {
		n.durable = next
	}
	if response.Kind == Accepted {
		s.accepted(response.Ballot, n.self)
	}
	if s.wrong.hidesAccepted {
		response.Last = Ballot{}
	}
	s.post(sent{m.work, response})
}

// accepted records that a voter has accepted the value of a ballot.
func (s *schedule) accepted(b Ballot, by Voter) {
	r := s.rounds[b]
	if slices.Contains(r.accepted, by) {
		return
	}
	r.accepted = append(r.accepted, by)
	if hasMajority(r.value.Voters, r.accepted) && hasMajority(r.value.Before, r.accepted) &&
		hasMajority(r.before.Voters, r.accepted) && hasMajority(r.before.Before, r.accepted) {
		s.chosen(b)
	}
}

func (s *schedule) chosen(b Ballot) {
	early, late := s.last, b
	if late.compare(early) < 0 {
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
	for late.compare(early) > 0 {
		late = s.rounds[late].parent
	}
	return late == early
}

// onResponse passes a response to a proposal, and checks the value that the proposal considers chosen.
func (s *schedule) onResponse(w *work, m *Message) {
	slot := slices.Index(s.works[:], w)
	if slot < 0 {
		return
	}
	s.send(w, w.Receive(m))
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
	if w.chosenAt.compare(s.ended) > 0 {
		s.ended = w.chosenAt
	}
	if w.IsDone() {
		s.works[slot] = nil
		s.done(w)
	}
}

func (s *schedule) done(w *work) {
	v, err := w.Result()
	if n := &s.nodes[w.node]; v.Version > n.known.Version {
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

// heal stops all faults, and checks that a read succeeds if a majority of each relevant list of
// voters has survived.
func (s *schedule) heal() {
	var alive []Voter
	for i := range s.nodes {
		alive = append(alive, s.nodes[i].self)
	}
	last := s.rounds[s.last].value
	for i := range s.nodes {
		for _, v := range []*Value{&last, &s.nodes[i].record.Value} {
			if isBootstrap(last.Voters) || !hasMajority(v.Voters, alive) || !hasMajority(v.Before, alive) {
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
