package register

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"kvd/replication/ring"
)

// A scene is a scripted schedule that specifies which messages reach which nodes. Nodes and changes
// are identified by letters.
type scene struct {
	disks     map[string]*sceneDisk
	proposals []*sceneProposal
}

type sceneDisk struct {
	self   Voter
	record Record
}

type sceneProposal struct {
	*Proposal
	out []Message
}

// newScene returns a scene with one node for each letter, all of which start with the record r.
func newScene(nodes string, r Record) *scene {
	s := &scene{disks: map[string]*sceneDisk{}}
	for i, id := range strings.Split(nodes, "") {
		s.disks[id] = &sceneDisk{Voter{ring.NodeID(id), uint64(i + 1)}, r}
	}
	return s
}

func (s *scene) voters(nodes string) (all []Voter) {
	for _, id := range strings.Split(nodes, "") {
		all = append(all, s.disks[id].self)
	}
	return all
}

// eraseDisk replaces the disk of a node.
func (s *scene) eraseDisk(id string, r Record) {
	s.disks[id] = &sceneDisk{Voter{ring.NodeID(id), 99}, r}
}

// propose starts a proposal that appends a letter and, if voters is not empty, changes the voters.
func (s *scene) propose(letter string, number uint64, known Value, voters string) *sceneProposal {
	p := &sceneProposal{Proposal: NewProposal("k", "z", number, known, func(v Value) (Value, error) {
		v.Data = append(slices.Clip(v.Data), letter...)
		if voters != "" {
			v.Voters = s.voters(voters)
		}
		return v, nil
	})}
	p.out = p.Next()
	s.proposals = append(s.proposals, p)
	return p
}

// deliver delivers the proposal's messages of kind k to the given nodes, and returns their
// responses to the proposal.
func (s *scene) deliver(p *sceneProposal, k Kind, nodes string) {
	for i := 0; i < len(p.out); i++ {
		m := p.out[i]
		d := s.disks[string(m.Voter.Node)]
		if m.Kind != k || m.Ballot != p.ballot || !strings.Contains(nodes, string(m.Voter.Node)) {
			continue
		}
		if next, response, ok := d.record.Vote(d.self, &m); ok {
			d.record = next
			p.out = append(p.out, p.Receive(&response)...)
		}
	}
}

// rounds runs eight rounds of a proposal, in which only the given nodes are reachable.
func (s *scene) rounds(p *sceneProposal, nodes string) {
	for range 8 {
		s.deliver(p, Prepare, nodes)
		s.deliver(p, Accept, nodes)
		p.again()
	}
}

func (p *sceneProposal) again() { p.out = append(p.out, p.Next()...) }

// isSplit reports whether two changes have succeeded although neither is based on the other.
func (s *scene) isSplit() bool {
	var made [][]byte
	for _, p := range s.proposals {
		if v, err := p.Result(); err == nil {
			made = append(made, v.Data)
		}
	}
	slices.SortFunc(made, func(a, b []byte) int { return len(a) - len(b) })
	for i := 1; i < len(made); i++ {
		if !bytes.HasPrefix(made[i], made[i-1]) {
			return true
		}
	}
	return false
}

// The register does not diverge in any scene. Each scene depends on one rule. If that is a
// requirement on the caller, the test also breaks it, and the register must then diverge.
func TestRules(t *testing.T) {
	for _, c := range []struct {
		rule string
		play func() *scene
	}{
		{"Before is cleared only on a chosen value", playConfirm},
		{"the previous voters count until the change is chosen", playBefore},
		{"bootstrap needs promises from all nodes", playAll},
		{"all nodes accept the disk IDs", playAccept},
	} {
		t.Run(c.rule, func(t *testing.T) {
			if c.play().isSplit() {
				t.Error("the register diverges")
			}
		})
	}

	for _, c := range []struct {
		rule string
		play func(isLeftOut bool) *scene
	}{
		{"an erased disk takes no part in a finished bootstrap", playLate},
		{"no two proposals have one number", playNumber},
	} {
		t.Run(c.rule, func(t *testing.T) {
			if c.play(false).isSplit() {
				t.Error("the register diverges")
			}
			if !c.play(true).isSplit() {
				t.Error("the register does not diverge without the rule, so the scene shows nothing")
			}
		})
	}
}

// Proposal x makes d the only voter, which reaches c and d. It then clears Before, which reaches
// only d. From then on d decides alone, and a and b do not know that.
func playConfirm() *scene {
	s := newScene("abcd", Record{})
	known := Value{Version: 1, Voters: s.voters("abc")}
	x := s.propose("x", 1, known, "d")
	s.deliver(x, Prepare, "abc")
	s.deliver(x, Accept, "abc")
	s.deliver(x, Prepare, "abcd")
	s.deliver(x, Accept, "cd")
	x.again()
	s.deliver(x, Prepare, "bcd")
	s.deliver(x, Accept, "d")
	s.rounds(s.propose("y", 2, known, ""), "bcd")
	s.rounds(s.propose("z", 3, known, ""), "ab")
	return s
}

// Proposal x replaces voter a with e, which reaches c and e. These are a majority of the new
// voters, while a and b are a majority of the old voters.
func playBefore() *scene {
	s := newScene("abce", Record{})
	known := Value{Version: 1, Voters: s.voters("abc")}
	x := s.propose("x", 1, known, "bce")
	s.deliver(x, Prepare, "abc")
	s.deliver(x, Accept, "abc")
	s.deliver(x, Prepare, "abc")
	s.deliver(x, Accept, "ce")
	y := s.propose("y", 2, known, "")
	y.again()
	y.again()
	s.deliver(y, Prepare, "bce")
	s.deliver(y, Accept, "ce")
	s.rounds(s.propose("z", 3, known, ""), "ab")
	return s
}

// Proposal x bootstraps a cluster with a, b and c. The disk of a is then erased, and a bootstraps a
// second cluster with d and e.
func playAll() *scene {
	initial := BootstrapValue([]ring.NodeID{"a", "b", "c", "d", "e"}, nil)
	s := newScene("abcde", Record{Value: initial})
	x, y := s.propose("x", 1, initial, ""), s.propose("y", 2, initial, "")
	s.deliver(x, Prepare, "abc")
	s.deliver(x, Accept, "abc")
	s.eraseDisk("a", Record{Value: initial})
	s.rounds(y, "ade")
	s.rounds(x, "bc")
	return s
}

// All nodes promise, but c does not receive the disk IDs. The disks of the other nodes are then
// erased.
func playAccept() *scene {
	initial := BootstrapValue([]ring.NodeID{"a", "b", "c"}, nil)
	s := newScene("abc", Record{Value: initial})
	x := s.propose("x", 1, initial, "")
	s.deliver(x, Prepare, "abc")
	s.rounds(x, "ab")
	s.eraseDisk("a", Record{Value: initial})
	s.eraseDisk("b", Record{Value: initial})
	s.rounds(s.propose("y", 2, initial, ""), "abc")
	return s
}

// Node a bootstraps a cluster, b becomes the only voter, and then the disk of a is erased.
func playLate(isLeftOut bool) *scene {
	initial := BootstrapValue([]ring.NodeID{"a"}, nil)
	s := newScene("ab", Record{Value: initial})
	s.rounds(s.propose("x", 1, initial, "b"), "ab")
	s.eraseDisk("a", Record{})
	if isLeftOut {
		s.disks["a"].record.Value = initial
	}
	s.rounds(s.propose("y", 2, initial, ""), "ab")
	return s
}

// Proposal x reaches only a. Its node restarts, and proposal y reaches b and c.
func playNumber(isLeftOut bool) *scene {
	s := newScene("abc", Record{})
	known := Value{Version: 1, Voters: s.voters("abc")}
	x := s.propose("x", 1, known, "")
	s.deliver(x, Prepare, "ab")
	s.deliver(x, Accept, "a")
	number := uint64(2)
	if isLeftOut {
		number = 1
	}
	y := s.propose("y", number, known, "")
	s.deliver(y, Prepare, "bc")
	s.deliver(y, Accept, "bc")
	s.rounds(s.propose("z", 3, known, ""), "ab")
	return s
}

// A change of voters needs promises from the new voters. Otherwise a node that has just lost its
// disk could become the only voter, and the register could never change again.
func TestNewVotersMustBeReachable(t *testing.T) {
	s := newScene("abc", Record{})
	known := Value{Version: 1, Voters: s.voters("abc")}
	x := s.propose("x", 1, known, "a")
	s.rounds(x, "bc")
	if _, err := x.Result(); err != ring.ErrNoMajority {
		t.Errorf("a change to a voter who is down: %v", err)
	}
	y := s.propose("y", 2, known, "b")
	s.rounds(y, "bc")
	if v, err := y.Result(); err != nil || !slices.Equal(v.Voters, s.voters("b")) {
		t.Errorf("then another one: %v of %v", err, v.Voters)
	}
}
