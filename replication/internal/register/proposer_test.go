package register

import (
	"errors"
	"flag"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/ring"
)

var (
	budget   = flag.Duration("budget", 0, "go on with fresh seeds for so long")
	onlySeed = flag.Uint64("schedule.seed", 0, "run the schedule of this seed only")
)

const scheduleSeeds = 3000 // in a normal run

func TestSchedules(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	began := time.Now()
	first, seeds := uint64(1), uint64(scheduleSeeds)
	if *budget > 0 {
		first, seeds = uint64(began.UnixNano()), 1<<62
	}
	if *onlySeed > 0 {
		first, seeds = *onlySeed, 1
	}
	var all stats
	seed := first
	for ; seed < first+seeds && (*budget == 0 || time.Since(began) < *budget); seed++ {
		s := newSchedule(seed, mistakes{})
		s.run()
		if s.failure != "" {
			t.Fatalf("%s\nrepeat: go test ./replication/internal/register -run TestSchedules -schedule.seed=%d",
				s.failure, seed)
		}
		all.add(s.figures)
	}
	n := int(seed - first)
	t.Logf("proof: schedules of a register %d", n)
	t.Logf("%+v", all)
	if seeds == scheduleSeeds &&
		(all.made < n || all.refused < n/10 || all.voters < n/10 || all.lost < n || all.healed < n/10) {
		t.Error("the schedules are too calm, or too wild")
	}
}

// Random schedules detect each of these disabled rules. TestRules covers the rules whose absence
// they rarely detect.
func TestMistakes(t *testing.T) {
	const seeds = 5000
	for _, c := range []struct {
		name  string
		wrong mistakes
	}{
		{"a voter accepts what is below its promise", mistakes{breaksPromises: true}},
		{"what was accepted last is not told", mistakes{hidesAccepted: true}},
		{"a voter answers before its record is durable", mistakes{syncsLate: true}},
		{"an emptied disk votes", mistakes{keepsNumber: true}},
		{"a disk that went back to a copy of itself votes", mistakes{returnsToCopy: true}},
	} {
		seed := uint64(1)
		for ; seed <= seeds; seed++ {
			s := newSchedule(seed, c.wrong)
			if s.run(); s.failure != "" {
				break
			}
		}
		if t.Logf("%s: seed %d", c.name, seed); seed > seeds {
			t.Errorf("%s: not found in %d schedules", c.name, seeds)
		}
	}
}

func TestPause(t *testing.T) {
	p := NewProposal("", "a", 1, Value{Voters: []Voter{{"a", 1}}}, Read)
	for _, want := range []time.Duration{50, 100, 200, 400, 400} {
		p.Next()
		if minimum, maximum := p.Pause(0), p.Pause(1); minimum != want*time.Millisecond || maximum != 4*minimum {
			t.Errorf("%v to %v, want from %v ms", minimum, maximum, int(want))
		}
	}
}

// Five nodes propose changes at the same time, and the backoff lets all of them succeed.
func TestBackoffResolvesContention(t *testing.T) {
	const duels, nodes = 200, 5
	var longest time.Duration
	doubtful := 0
	for seed := range uint64(duels) {
		rng := rand.New(rand.NewPCG(seed, 1))
		s := newScene("abc", Record{})
		known := Value{Version: 1, Voters: s.voters("abc")}
		var now time.Duration
		due := map[time.Duration]func(){}
		after := func(d time.Duration, do func()) {
			for d += now; due[d] != nil; d++ {
			}
			due[d] = do
		}
		trip := func() time.Duration { return time.Duration(1+rng.IntN(10_000)) * time.Microsecond }
		var send func(p *sceneProposal, all []Message)
		send = func(p *sceneProposal, all []Message) {
			for _, m := range all {
				after(trip(), func() {
					d := s.disks[string(m.Voter.Node)]
					next, response, _ := d.record.Vote(d.self, &m)
					d.record = next
					after(trip(), func() { send(p, p.Receive(&response)) })
				})
			}
		}
		var wake func(p *sceneProposal)
		wake = func(p *sceneProposal) {
			if !p.IsDone() {
				send(p, p.Next())
				after(p.Pause(rng.Float64()), func() { wake(p) })
			}
		}
		for i := range nodes {
			wake(s.propose(string(rune('v'+i)), uint64(i), known, ""))
		}
		for len(due) > 0 {
			now = slices.Min(slices.Collect(maps.Keys(due)))
			do := due[now]
			delete(due, now)
			do()
		}
		longest = max(longest, now)
		if s.isSplit() {
			t.Errorf("duel %d splits the register", seed)
		}
		for _, p := range s.proposals {
			if _, err := p.Result(); errors.Is(err, ErrInDoubt) {
				doubtful++
			}
		}
	}
	t.Logf("%v at most, %d of %d in doubt", longest, doubtful, duels*nodes)
	if longest > 10*time.Second || doubtful > duels/100 {
		t.Error("that is too long, or too many")
	}
}

// Result reports the right outcome for proposals that are abandoned.
func TestResult(t *testing.T) {
	s := newScene("abc", Record{})
	known := Value{Version: 1, Voters: s.voters("abc")}
	x := s.propose("x", 1, known, "")
	if _, err := x.Result(); !errors.Is(err, ring.ErrNoMajority) {
		t.Errorf("nobody was asked to accept: %v", err)
	}
	s.deliver(x, Prepare, "ab")
	if _, err := x.Result(); !errors.Is(err, ErrInDoubt) {
		t.Errorf("somebody may accept: %v", err)
	}
	s.deliver(x, Accept, "ab")
	if v, err := x.Result(); err != nil || !x.IsDone() || string(v.Data) != "x" || v.Version != 2 {
		t.Errorf("%+v, %v", v, err)
	}
	if x.Next() != nil {
		t.Error("it goes on when it is done")
	}
}

// The change x reaches only one voter. Proposal y finds it there and gets it chosen, and x is not
// applied a second time.
func TestChangeIsFinishedByAnother(t *testing.T) {
	s := newScene("abc", Record{})
	known := Value{Version: 1, Voters: s.voters("abc")}
	x := s.propose("x", 1, known, "")
	s.deliver(x, Prepare, "ab")
	s.deliver(x, Accept, "a")
	y := s.propose("y", 2, known, "")
	y.again()
	y.change = Read
	s.rounds(y, "ab")
	x.again()
	s.rounds(x, "bc")
	if v, err := x.Result(); err != nil || string(v.Data) != "x" || v.Version != 2 {
		t.Errorf("%+v, %v", v, err)
	}
}

// The change x reaches only one voter, and more than maxMade changes follow without that voter. The
// outcome of x is unknown, because one of them may have been based on it.
func TestChangeInDoubt(t *testing.T) {
	for others, want := range map[int]error{maxMade - 1: nil, maxMade: ErrInDoubt} {
		s := newScene("abc", Record{})
		known := Value{Version: 1, Voters: s.voters("abc")}
		x := s.propose("x", 1, known, "")
		s.deliver(x, Prepare, "ab")
		s.deliver(x, Accept, "a")
		for i := range others {
			s.rounds(s.propose("y", uint64(2+i), known, ""), "bc")
		}
		s.rounds(x, "bc")
		if v, err := x.Result(); err != want || !x.IsDone() || len(v.Made) != maxMade {
			t.Errorf("after %d others: %v, %+v", others, err, v)
		}
	}
}

// A change to an invalid list of voters is rejected.
func TestVoters(t *testing.T) {
	known := Value{Version: 1, Voters: []Voter{{"a", 1}}}
	for _, voters := range [][]Voter{nil, {{"a", 0}}, {{"a", 1}, {"a", 2}}, {{"", 1}}, {{"a", 1}, {"b", 0}},
		make([]Voter, maxVoters+1)} {
		s := newScene("a", Record{})
		p := &sceneProposal{Proposal: NewProposal("", ring.NodeID("a"), 1, known, func(v Value) (Value, error) {
			v.Voters = voters
			return v, nil
		})}
		p.out = p.Next()
		s.rounds(p, "a")
		v, err := p.Result()
		if _, ok := errors.AsType[*formatError](err); !ok || !p.IsDone() || len(v.Voters) != 1 {
			t.Errorf("%v: %v, %+v", voters, err, v)
		}
	}
}

// Proposal x bootstraps the cluster and disappears, and c loses its disk. Proposal y knows only the
// bootstrap value. It can proceed with a and b, because their values show that bootstrap has
// finished.
func TestProposerWithOnlyBootstrapValue(t *testing.T) {
	initial := BootstrapValue([]ring.NodeID{"a", "b", "c"}, nil)
	s := newScene("abc", Record{Value: initial})
	s.rounds(s.propose("x", 1, initial, ""), "abc")
	s.eraseDisk("c", Record{})
	y := s.propose("y", 2, initial, "")
	s.rounds(y, "abc")
	if v, err := y.Result(); err != nil || string(v.Data) != "xy" {
		t.Errorf("%+v, %v", v, err)
	}
}

// Voters b and c are lost during a change that has reached a. The cluster continues with a, d and
// e. If a kept its record, proposals would wait for b and c.
func TestRecovery(t *testing.T) {
	for _, keeps := range []bool{false, true} {
		s := newScene("abcde", Record{})
		x := s.propose("x", 1, Value{Version: 1, Voters: s.voters("abc")}, "")
		s.deliver(x, Prepare, "ab")
		s.deliver(x, Accept, "a")
		if !keeps {
			s.disks["a"].record = Record{}
		}
		known, err := Recovery(2, s.voters("ade"), nil)
		if err != nil {
			t.Fatal(err)
		}
		y := s.propose("y", 2, known, "")
		s.rounds(y, "ade")
		if v, err := y.Result(); (err == nil) == keeps || !keeps && string(v.Data) != "y" {
			t.Errorf("keeps its record %v: %+v, %v", keeps, v, err)
		}
	}
	if _, err := Recovery(2, []Voter{{"a", 0}}, nil); err == nil {
		t.Error("a voter without a disk decides")
	}
}
