package topology_test

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/access"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// administer sends an access.Change or a ring.Change to n, as the gate does after it has admitted the caller.
// Like a client, it repeats the request while the node reports that it lacks the current users.
func administer(n *sim.Node, name string, change any, done func(error)) {
	caller, s := &access.Caller{Certificate: name}, n.Cluster
	switch change := change.(type) {
	case access.Change:
		change.Caller = caller
		startUsersChange(n, change, func(_ wire.UsersResponse, err error) { done(err) })
	case ring.Change:
		change.Caller = caller
		s.Send(n, fixture.MembersOp(change), 9*time.Second, func(resp []byte) {
			if _, err := wire.DecodeResponse(resp); errors.Is(err, wire.ErrDraining) {
				s.Net.After(50*time.Millisecond, func() { administer(n, name, change, done) })
			} else {
				done(err)
			}
		})
	}
}

func cutOff(n *sim.Node) {
	for _, other := range n.Cluster.Nodes {
		if other != n {
			n.Cluster.Net.Cut(n.Name, other.Name)
			n.Cluster.Net.Cut(other.Name, n.Name)
		}
	}
}

// staleMember returns a member that is cut off, and has missed a change that revokes the administrator "former".
func staleMember(t *testing.T, index int, revocation access.Change) (*sim.Cluster, *sim.Node) {
	s := protectedCluster(t, 3)
	n, peer := s.Nodes[index], s.Nodes[(index+1)%3]
	if _, err := changeUsers(peer, fixture.AddAdmin("former")); err != nil {
		t.Fatal(err)
	}
	cutOff(n)
	if _, err := changeUsers(peer, revocation); err != nil {
		t.Fatal(err)
	}
	if u, _ := guardOf(n).Policy().User("former"); !u.Admin {
		t.Fatal("the member knows of the revocation")
	}
	return s, n
}

// The request waits on the stale member until the network heals. Each member is the stale one in turn, so it is
// served by the rebalance coordinator and by others. An administrator who was not revoked must succeed.
func TestRevokedAdministratorChangesNothingThroughStaleMember(t *testing.T) {
	testform.Slow(t)
	for i, change := range []any{fixture.AddAdmin("second"), access.Change{Do: access.Disable},
		access.Change{Do: access.Reset, Users: fixture.AddAdmin("second").Users},
		ring.Change{Do: ring.Pause}, ring.Change{Do: ring.Set, Node: "n2", Weight: 2},
		ring.Change{Do: ring.Configure, Settings: ring.Settings{ring.BackupURL: "/elsewhere"}},
		ring.Change{Do: ring.Bucket, Bucket: "b", Rule: "lww"},
	} {
		for index := range 3 {
			if !testform.IsLong() && index != i%3 {
				continue
			}
			revocation, refusal := fixture.RemoveUser("former"), access.ErrUnauthenticated
			if i%2 == 1 {
				revocation = access.Change{Do: access.RevokeRights, Name: "former", Admin: true}
				refusal = access.ErrDenied
			}
			s, n := staleMember(t, index, revocation)
			peer := s.Nodes[(index+1)%3]
			before, former, root := peer.Core.Env.Known.Version, sim.ErrNoResponse, sim.ErrNoResponse
			administer(n, "former", change, func(err error) { former = err })
			s.Net.After(100*time.Millisecond, s.HealNetwork)
			s.RunAtMost(10*time.Second, func() bool { return former != sim.ErrNoResponse })
			s.RunFor(200 * time.Millisecond)
			if after := peer.Core.Env.Known.Version; !errors.Is(former, refusal) || after != before {
				t.Errorf("%+v through %s: %v; from version %d to %d", change, n.ID, former, before, after)
			}
			administer(n, "root", change, func(err error) { root = err })
			if s.RunAtMost(10*time.Second, func() bool { return root != sim.ErrNoResponse }); root != nil {
				t.Errorf("%+v by root through %s: %v", change, n.ID, root)
			}
		}
	}
}

// The users that the member has missed delay a change by a current administrator, but do not prevent it.
func TestAdministratorSucceedsThroughStaleMember(t *testing.T) {
	testform.Slow(t)
	for index, change := range []any{ring.Change{Do: ring.Pause}, ring.Change{Do: ring.Pause}, fixture.AddUser("new")} {
		s, n := staleMember(t, index, fixture.RemoveUser("former"))
		err := sim.ErrNoResponse
		administer(n, "root", change, func(e error) { err = e })
		s.Net.After(100*time.Millisecond, s.HealNetwork)
		if s.RunAtMost(10*time.Second, func() bool { return err != sim.ErrNoResponse }); err != nil {
			t.Errorf("%+v through %s: %v", change, n.ID, err)
		}
	}
}

// A bucket becomes linearizable in two commits. The administrator is removed between them.
func TestBucketKeepsItsPolicyIfItsAdministratorIsRemovedMidway(t *testing.T) {
	testform.Slow(t)
	s := protectedCluster(t, 3)
	n, slow := s.Nodes[0], s.Nodes[2]
	if _, err := changeUsers(n, fixture.AddAdmin("former")); err != nil {
		t.Fatal(err)
	}
	result := sim.ErrNoResponse
	change := ring.Change{Do: ring.Bucket, Bucket: "b", Rule: "linearizable"}
	administer(n, "former", change, func(err error) { result = err })
	if !s.RunAtMost(5*time.Second, func() bool { return len(n.Core.Env.Topology.Closed()) > 0 }) {
		t.Fatalf("the bucket was not closed: %v", result)
	}
	s.Net.Cut(slow.Name, n.Name) // which delays its response to the second query
	startUsersChange(n, fixture.RemoveUser("former"), func(wire.UsersResponse, error) {})
	s.Net.After(100*time.Millisecond, s.HealNetwork)
	s.RunAtMost(10*time.Second, func() bool { return result != sim.ErrNoResponse })
	rule := n.Core.Env.Topology.Rules().Rule("b")
	if !errors.Is(result, access.ErrUnauthenticated) || rule != ring.Steady(version.KeepSiblings) {
		t.Errorf("%v; the rule is %v", result, rule)
	}
}

// The survivor that receives the request has missed the removal. The other survivor has not.
func TestRemovedAdministratorCannotForceRecovery(t *testing.T) {
	testform.Slow(t)
	s := protectedCluster(t, 7)
	if _, err := changeUsers(s.Nodes[0], fixture.AddAdmin("former")); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Minute) // the voters settle
	var voters, others []*sim.Node
	for _, n := range s.Nodes {
		if isVoter(n) {
			voters = append(voters, n)
		} else {
			others = append(others, n)
		}
	}
	stale := others[0]
	stale.Crash()
	if _, err := changeUsers(voters[0], fixture.RemoveUser("former")); err != nil {
		t.Fatal(err)
	}
	change := ring.Change{Do: ring.Recover, AcceptLoss: true}
	for _, n := range voters {
		n.Crash()
		change.Lost = append(change.Lost, n.ID)
	}
	stale.Start()
	for _, c := range []struct {
		name string
		want error
	}{{"former", access.ErrUnauthenticated}, {"root", nil}} {
		err := sim.ErrNoResponse
		administer(stale, c.name, change, func(e error) { err = e })
		s.RunAtMost(20*time.Second, func() bool { return err != sim.ErrNoResponse })
		if isRecovered := stale.Core.Env.Generation() > 0; !errors.Is(err, c.want) || isRecovered != (c.want == nil) {
			t.Fatalf("recovery by %s: %v; recovered: %v", c.name, err, isRecovered)
		}
	}
}

func isVoter(n *sim.Node) bool {
	for _, v := range n.Core.Env.Known.Voters {
		if v.Node == n.ID {
			return true
		}
	}
	return false
}

// revocationSim adds and removes administrators, who keep sending changes to every member that still admits them.
type revocationSim struct {
	*sim.Cluster
	admins    []string
	removed   map[string]bool // the removal has been acknowledged
	forbidden map[string]bool // users that a removed administrator has tried to add
}

func (s *revocationSim) replaceAdmin(number int) {
	if s.Net.Now() > s.Setup.Length {
		return
	}
	s.Net.After(500*time.Millisecond, func() { s.replaceAdmin(number + 1) })
	n := s.AnyMember()
	if !n.Up || n.Paused {
		return
	}
	if i := slices.IndexFunc(s.admins, func(name string) bool { return !s.removed[name] }); i >= 0 && number%2 == 0 {
		name := s.admins[i]
		if other := s.AnyMember(); other != n && number%8 == 0 { // it misses the removal
			cutOff(other)
			s.Net.After(3*time.Second, s.HealNetwork)
		}
		administer(n, "root", fixture.RemoveUser(name), func(err error) {
			s.removed[name] = s.removed[name] || err == nil
		})
		return
	}
	name := fmt.Sprint("admin", number)
	administer(n, "root", fixture.AddAdmin(name), func(err error) {
		if err == nil {
			s.admins = append(s.admins, name)
		}
	})
}

func (s *revocationSim) changeSoon(number int) {
	if s.Net.Now() > s.Setup.Length {
		return
	}
	s.Net.After(200*time.Millisecond, func() { s.changeSoon(number + 1) })
	for _, n := range s.Nodes {
		for _, name := range s.admins {
			if n.Up && !n.Paused && login(n, name) == nil && (s.removed[name] || s.Rand.IntN(8) == 0) {
				s.change(n, name, fmt.Sprint("u", number, n.ID, name))
			}
		}
	}
}

func (s *revocationSim) change(n *sim.Node, admin, user string) {
	isRemoved := s.removed[admin]
	changes := []any{fixture.AddUser(user), ring.Change{Do: ring.Pause}, ring.Change{Do: ring.Resume}}
	change := changes[s.Rand.IntN(len(changes))]
	if isRemoved {
		s.Counters["changes by removed administrators"]++
		s.forbidden[user] = true
	}
	administer(n, admin, change, func(err error) {
		if err == nil && isRemoved {
			s.Failf("%s has made the change %+v through %s after its removal", admin, change, n.ID)
		} else if err == nil {
			s.Counters["changes made"]++
		}
	})
}

// Crashes, pauses and partitions leave members with outdated users.
func TestRevocationSimulation(t *testing.T) {
	testform.Slow(t)
	total := map[string]int64{}
	first := max(*sim.Seed, 1)
	// Not every seed leaves a member behind, so seeds are added until enough requests have reached one.
	isEnough := func() bool { return total["changes by removed administrators"] >= 20 }
	for seed := first; seed < first+*usersSeeds || !isEnough() && seed < first+50; seed++ {
		s := &revocationSim{removed: map[string]bool{}, forbidden: map[string]bool{}}
		s.Cluster = sim.New(t, seed, func(c *sim.Setup) {
			c.Moves, c.Clients, c.Cold, c.Crashes = true, 0, false, true
			c.Nodes, c.Replicas, c.Length = 3+c.Nodes%3, 3, 25*time.Second
		})
		for _, change := range []access.Change{fixture.AddUser("root"), fixture.EnableUsers} {
			for _, err := changeUsers(s.Nodes[0], change); err != nil; _, err = changeUsers(s.Nodes[0], change) {
				if s.RunFor(time.Second); s.Net.Now() > time.Minute {
					t.Fatalf("seed %d: %v: %v", seed, change, err)
				}
			}
		}
		s.replaceAdmin(0)
		s.changeSoon(0)
		s.Setup.Moves = false // from here on, it only selects faults
		s.InjectFaults(s.Setup.Length)
		s.Net.Run(s.Setup.Length)
		s.Ending = true
		s.Heal()
		s.RunFor(10 * time.Second)
		for _, name := range slices.Sorted(maps.Keys(s.forbidden)) {
			if _, exists := guardOf(s.AnyUp()).Policy().User(name); exists {
				s.Failf("a removed administrator has added %s", name)
			}
		}
		if s.Failure != "" {
			t.Fatalf("seed %d: %s\n%v", seed, s.Failure, s)
		}
		for name, n := range s.Counters {
			total[name] += n
		}
	}
	if t.Log(total); total["changes made"] == 0 || !isEnough() {
		t.Error("too few changes, or no member had outdated users")
	}
}
