package topology_test

import (
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/register"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
)

// The nodes of a new cluster agree on the disk IDs of the voters without an operator, and all nodes
// learn them.
func TestBootstrapAgreesOnVoterDisks(t *testing.T) {
	testform.Slow(t)
	for nodes, want := range map[int]int{1: 1, 2: 1, 3: 3, 5: 3, 7: 5} {
		s := sim.New(t, 1, func(c *sim.Setup) {
			*c = sim.Setup{Nodes: nodes, Replicas: min(3, nodes), Off: noRebalancer, Length: time.Second,
				Faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}}
		})
		s.Net.Run(8 * time.Second)
		for _, n := range s.Nodes {
			v := n.Core.Env.Known
			if v.Version != 2 || len(v.Voters) != want {
				t.Errorf("%s of %d knows %+v", n.ID, nodes, v)
			}
			for _, voter := range v.Voters {
				if voter.Disk != s.ByID[voter.Node].Disk.Number {
					t.Errorf("%s of %d has another disk than %+v", voter.Node, nodes, voter)
				}
			}
		}
	}
}

// A disk that was restored from a backup lacks the promises made since, so it must not use any of
// its stored votes.
func TestRestoredDiskDiscardsVotes(t *testing.T) {
	disk := new(simdisk.Disk)
	kept := register.Record{Promised: register.Ballot{Round: 1, Node: "a"}}
	if err := replica.SaveVotes(disk, 7, &kept); err != nil {
		t.Fatal(err)
	}
	for number, want := range map[uint64]uint64{7: 1, 8: 0} {
		if r, err := replica.LoadVotes(disk, number); err != nil || r.Promised.Round != want {
			t.Errorf("disk %d: %+v, %v", number, r, err)
		}
	}
}

// registerCluster returns a fault-free cluster with a topology register, whose first nodes are the
// voters.
func registerCluster(t testing.TB, nodes, voters int) *sim.Cluster {
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: nodes, Replicas: 3, Off: noRebalancer,
			Faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}}
	})
	s.Known = register.Value{Version: 1, Data: s.Known.Data}
	for _, n := range s.Nodes[:voters] {
		s.Known.Voters = append(s.Known.Voters, register.Voter{Node: n.ID, Disk: n.Disk.Number})
	}
	for _, n := range s.Nodes {
		n.Crash()
		n.Start()
	}
	s.RunFor(time.Second)
	return s
}

// noRebalancer leaves all changes after the bootstrap to the test.
var noRebalancer = env.Switches{Rebalancer: true}

// historySetting is a cluster-wide setting in which tests record their changes.
const historySetting = "history"

// appending returns a change that appends text to historySetting.
func appending(text string) register.Change {
	return func(v register.Value) (register.Value, error) {
		t, err := replica.DecodeTopology(v)
		if err != nil {
			return v, err
		}
		if t.Settings == nil {
			t.Settings = ring.Settings{}
		}
		t.Settings[historySetting] += text
		v.Data = t.AppendTo(nil)
		return v, nil
	}
}

// appended returns what the changes of appending have stored in v.
func appended(v register.Value) string {
	t, err := replica.DecodeTopology(v)
	if err != nil {
		return err.Error()
	}
	return t.Settings[historySetting]
}

// Every node proposes two changes concurrently. All are committed, except those of the node that
// cannot reach a voter.
func TestProposals(t *testing.T) {
	s := registerCluster(t, 5, 3)
	s.Net.Cut("n5", "n1")
	s.Net.Cut("n5", "n2")
	s.Net.Cut("n5", "n3")
	var last register.Value
	errs := map[string]error{}
	for _, n := range s.Nodes {
		for _, letter := range []string{string(n.ID[1]), string(n.ID[1] + 5)} {
			n.Core.Topology.Manager.Propose(n.Instant().Since+5*time.Second, appending(letter),
				func(v register.Value, err error) {
					if errs[letter] = err; v.Version > last.Version {
						last = v
					}
				})
		}
		n.Step(env.Event{Kind: env.EventTick})
	}
	s.RunFor(6 * time.Second)
	made := slices.Sorted(slices.Values([]byte(appended(last))))
	if len(errs) != 10 || string(made) != "12346789" || errs["5"] != ring.ErrNoMajority ||
		errs[":"] != ring.ErrNoMajority {
		t.Errorf("%+v, %v", last, errs)
	}
	if s.ByID["n1"].Core.Env.Known.Version == 1 {
		t.Error("a proposer does not know its committed change")
	}
}

// A voter sends no promise before it is durable.
func TestVotesWaitForTheDisk(t *testing.T) {
	n := registerCluster(t, 3, 3).Nodes[0]
	const round = 1000 // above those in which the nodes competed when they started
	request := register.Message{Kind: register.Prepare, Ballot: register.Ballot{Round: round, Node: "n2"},
		Voter: register.Voter{Node: n.ID, Disk: n.Disk.Number}}
	message := env.Message{Kind: env.MsgRegister, Cluster: sim.ClusterID, Epoch: 1, ID: 5, Body: request.AppendTo(nil)}
	sent := func(e env.Event) (w *replica.Work, sent bool) {
		for _, f := range n.Core.Step(n.Instant(), e) {
			if f.Kind == env.EffectWork && f.Work.Job == replica.JobVote {
				w = f.Work
			}
			if m, err := env.DecodeMessage(f.Message); err == nil && m.Kind == env.MsgRegister {
				sent = true
			}
		}
		return w, sent
	}
	w, early := sent(env.Event{Kind: env.EventMessage, From: "n2", Message: message.AppendTo(nil)})
	if w == nil || early || !n.Replica.Do(w) {
		t.Fatalf("%+v, responded %v", w, early)
	}
	if _, early = sent(env.Event{Kind: env.EventWork, Work: w}); early {
		t.Error("the response was sent before the vote was durable")
	}
	w.Result.Durable = true
	if _, responded := sent(env.Event{Kind: env.EventWork, Work: w}); !responded {
		t.Error("no response was sent")
	}
}

// The initial voters have transferred their votes to another node, and then all lose their disks.
// They know only the member list, but must not bootstrap a second cluster, because other nodes have
// the committed value.
func TestWipedVotersDoNotBootstrapAgain(t *testing.T) {
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 5, Replicas: 3, Off: noRebalancer, Length: time.Second,
			Faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}}
	})
	s.Net.Run(8 * time.Second)
	var first, others []*sim.Node
	for _, n := range s.Nodes {
		if slices.ContainsFunc(s.Known.Voters, func(v register.Voter) bool { return v.Node == n.ID }) {
			first = append(first, n)
		} else {
			others = append(others, n)
		}
	}
	propose := func(n *sim.Node, change register.Change) (v register.Value, err error) {
		n.Do(func(c *sim.Core) {
			c.Topology.Manager.Propose(c.Env.Now.Since+5*time.Second, change,
				func(got register.Value, e error) { v, err = got, e })
		})
		s.RunFor(6 * time.Second)
		return v, err
	}
	if v, err := propose(others[0], func(v register.Value) (register.Value, error) {
		v.Voters = []register.Voter{{Node: others[0].ID, Disk: others[0].Disk.Number}}
		return appending("a")(v)
	}); err != nil || appended(v) != "a" {
		t.Fatalf("%+v, %v", v, err)
	}
	for _, n := range first {
		n.Crash()
		n.Disk = s.NewDisk()
		for _, o := range others {
			s.Net.Cut(n.Name, o.Name)
		}
	}
	for _, n := range first {
		n.Start()
	}
	s.RunFor(10 * time.Second)
	if v, err := propose(first[0], appending("b")); err != ring.ErrNoMajority {
		t.Errorf("a second cluster: %+v, %v", v, err)
	}
	s.HealNetwork()
	s.RunFor(2 * topology.MaxBootstrapPause)
	if v, err := propose(first[0], appending("c")); err != nil || appended(v) != "ac" {
		t.Errorf("%+v, %v", v, err)
	}
}

// A voter that is down, and has not reported since the rebalance coordinator started, must not
// block changes to the other voters.
func TestVotesMoveWhileAVoterIsDown(t *testing.T) {
	s := sim.ChangingCluster(t, 7, 3)
	var voters []*sim.Node
	for _, v := range s.Nodes[0].Core.Env.Known.Voters {
		voters = append(voters, s.ByID[v.Node])
	}
	voters[4].Crash()
	voters[0].Crash()
	voters[0].Start()
	renewed := voters[3]
	renewed.Crash()
	renewed.Disk = s.NewDisk()
	renewed.Start()
	s.RunFor(30 * time.Second)
	want := register.Voter{Node: renewed.ID, Disk: renewed.Disk.Number}
	if now := voters[0].Core.Env.Known.Voters; !slices.Contains(now, want) {
		t.Errorf("the new disk of %s has no vote: %v", renewed.ID, now)
	}
}

// A voter change that is abandoned halfway must be completed. Otherwise the previous voters keep
// their votes, and a removed one stays a member.
func TestAbandonedVoterChangeIsCompleted(t *testing.T) {
	testform.Slow(t)
	// try proposes a voter change with a timeout, and returns the value chosen by then and the time
	// taken.
	try := func(maximum time.Duration) (s *sim.Cluster, chosen register.Value, took time.Duration) {
		s = sim.ChangingCluster(t, 5, 3)
		at := s.Nodes[0]
		voters := slices.Clone(at.Core.Env.Known.Voters)
		other := slices.IndexFunc(s.Nodes, func(n *sim.Node) bool {
			return !slices.ContainsFunc(voters, func(v register.Voter) bool { return v.Node == n.ID })
		})
		voters[2] = register.Voter{Node: s.Nodes[other].ID, Disk: s.Nodes[other].Disk.Number}
		began := at.Instant().Since
		at.Core.Topology.Manager.Propose(began+maximum, func(v register.Value) (register.Value, error) {
			v.Voters = voters
			return v, nil
		}, func(v register.Value, _ error) { chosen, took = v, at.Instant().Since-began })
		at.Step(env.Event{Kind: env.EventTick})
		s.RunFor(10 * time.Second)
		return s, chosen, took
	}
	_, _, enough := try(time.Second)
	halfWay := 0
	for maximum := enough - 5*time.Millisecond; maximum < enough; maximum += 200 * time.Microsecond {
		s, chosen, _ := try(maximum)
		if len(chosen.Before) == 0 {
			continue
		}
		halfWay++
		for _, n := range s.Nodes {
			if before := n.Core.Env.Known.Before; len(before) > 0 {
				t.Fatalf("abandoned after %v: %s still has the previous voters %v", maximum, n.ID, before)
			}
		}
	}
	if halfWay == 0 {
		t.Error("no change was abandoned halfway")
	}
}

// The members commit a join and lose power before they store the new topology. They must learn it
// again, or the new node waits forever.
func TestCommittedTopologyIsRelearnedAfterCrash(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		s := sim.ChangingCluster(t, nodes, nodes)
		known := map[*sim.Node]register.Value{}
		for _, n := range s.Nodes {
			known[n] = n.Core.Env.Known
		}
		if err := s.ChangeMembers(s.Nodes[0], s.AddSpare("n9").Joining()); err != nil {
			t.Fatal(err)
		}
		for _, n := range s.Nodes[:nodes] {
			n.Crash()
			if err := n.Disk.Apply(topologyOnly(known[n])); err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range s.Nodes[:nodes] {
			n.Start()
		}
		s.RunFor(5 * time.Second)
		for _, n := range s.Nodes[:nodes] {
			if _, isMember := n.Core.Env.Place.Member("n9"); !isMember {
				t.Errorf("%s of %d does not know the new node", n.ID, nodes)
			}
		}
	}
}

// A node that was down until all members that it knew had left must still accept the topology from
// the current members.
func TestNodeCatchesUpAfterAllKnownMembersLeft(t *testing.T) {
	s := sim.ChangingCluster(t, 1, 1)
	first := s.Nodes[0]
	var came []*sim.Node
	for _, name := range []string{"n8", "n9"} {
		n := s.AddSpare(name)
		if err := s.ChangeMembers(first, n.Joining()); err != nil {
			t.Fatal(err)
		}
		n.Joined(first.Core.Env.Known)
		s.RunFor(10 * time.Second)
		if came = append(came, n); name == "n8" {
			n.Crash()
		}
	}
	if err := s.ChangeMembers(first, ring.Change{Do: ring.Remove, Node: first.ID}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Minute)
	if _, isMember := came[1].Core.Env.Place.Member(first.ID); isMember {
		t.Fatal("the first node has not left")
	}
	came[0].Start()
	s.RunFor(5 * time.Second)
	if got, want := came[0].Core.Env.Known.Version, came[1].Core.Env.Known.Version; got != want {
		t.Errorf("the node has topology version %d, want %d", got, want)
	}
}

// A new node commits its own removal and stops. The other nodes must not wait for it.
func TestNodeThatRemovesItself(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	coordinator, at := s.Nodes[0], s.Nodes[1]
	coordinator.Paused = true // no partition moves to the new node yet
	n := s.AddSpare("n9")
	if err := s.ChangeMembers(at, n.Joining()); err != nil {
		t.Fatal(err)
	}
	n.Joined(at.Core.Env.Known)
	s.RunFor(20 * time.Millisecond)
	if err := s.ChangeMembers(n, ring.Change{Do: ring.Remove, Node: n.ID}); err != nil {
		t.Fatal(err)
	}
	n.Crash()
	coordinator.Resume()
	s.RunFor(10 * time.Second)
	for _, o := range s.Nodes[:3] {
		if _, isMember := o.Core.Env.Place.Member(n.ID); isMember {
			t.Errorf("%s still lists the removed node as a member", o.ID)
		}
	}
}

func topologyOnly(v register.Value) *lsm.Batch {
	var b lsm.Batch
	b.Put(replica.TopologyKey, v.AppendTo(nil))
	return &b
}

// A vote that the store had refused was once passed on to the sync. Its success then replaced the
// error, and the voter sent a promise that it had not stored.
func TestRefusedVoteIsNotSynced(t *testing.T) {
	n := registerCluster(t, 3, 3).Nodes[0]
	request := register.Message{Kind: register.Prepare, Ballot: register.Ballot{Round: 1000, Node: "n2"},
		Voter: register.Voter{Node: n.ID, Disk: n.Disk.Number}}
	message := env.Message{Kind: env.MsgRegister, Cluster: sim.ClusterID, Epoch: 1, ID: 5, Body: request.AppendTo(nil)}
	effects := n.Core.Step(n.Instant(), env.Event{Kind: env.EventMessage, From: "n2", Message: message.AppendTo(nil)})
	i := slices.IndexFunc(effects, func(f env.Effect) bool { return f.Work != nil && f.Work.Job == replica.JobVote })
	if i < 0 {
		t.Fatal("the node does not vote")
	}

	n.Disk.Full = true
	vote := effects[i].Work
	if needsSync := n.Replica.Do(vote); needsSync || vote.Result.Err == nil {
		t.Errorf("the vote needs a sync: %v, after the error %v", needsSync, vote.Result.Err)
	}
}
