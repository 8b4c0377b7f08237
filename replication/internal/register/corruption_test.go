package register

import (
	"math"
	"math/rand/v2"
	"testing"
)

// Corruption may make the register diverge, but must not violate an invariant of a single node.
func TestCorruptInputViolatesNoInvariant(t *testing.T) {
	done := 0
	for seed := range uint64(200) {
		rng := rand.New(rand.NewPCG(seed, 0))
		s := newScene("abcde", Record{})
		first := Value{Version: 3, Voters: s.voters("abc")}
		ballot := func() Ballot {
			return Ballot{Round: []uint64{0, 1, 5, math.MaxUint64}[rng.IntN(4)], Node: "z", Proposal: 1}
		}
		voters := func() []Voter { return s.voters([]string{"", "a", "abc", "cde"}[rng.IntN(4)]) }
		corrupt := func(m Message) Message {
			changed := m
			switch rng.IntN(40) {
			case 0:
				changed.Kind = Kind(1 + rng.IntN(int(Open)))
			case 1:
				changed.Ballot = ballot()
			case 2:
				changed.Last = ballot()
			case 3:
				changed.Voter.Disk = uint64(rng.IntN(6))
			case 4:
				changed.Value = Value{Version: ballot().Round, Made: []Ballot{ballot(), ballot()},
					Voters: voters(), Before: voters()}
			case 5:
				changed.Value.Voters = []Voter{{Node: "a"}, {Node: "b"}}
			case 6:
				s.disks["b"].record.Accepted = ballot()
			}
			if decoded, err := DecodeMessage(changed.AppendTo(nil)); err == nil {
				return decoded
			}
			return m
		}

		for number, change := range []string{"", "cde", "ab"} {
			p := s.propose("x", uint64(number), first, change)
			for step := 0; step < 100 && !p.IsDone(); step++ {
				if len(p.out) == 0 {
					p.again()
					continue
				}
				m := corrupt(p.out[0])
				p.out = p.out[1:]
				d := s.disks[string(m.Voter.Node)]
				if next, response, ok := d.record.Vote(d.self, &m); ok {
					d.record = next
					response = corrupt(response)
					p.out = append(p.out, p.Receive(&response)...)
				}
			}
			if p.IsDone() {
				done++
			}
		}
	}
	if done < 100 {
		t.Errorf("only %d proposals have finished", done)
	}
}
