package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/ring"
)

// newListedSet returns nodes that have a member list, but no seeds.
func newListedSet(t *testing.T) *podSet {
	testform.Slow(t)
	t.Parallel()
	p := newPodSet(t, 3)
	p.template.Join = ""
	return p
}

// beginFromList leaves db as earlier versions did until the bootstrap was complete.
func beginFromList(t *testing.T, db *lsm.DB, s *settings) *cluster.Cluster {
	place, err := s.placement()
	check(t, err)
	identity, err := netquic.LoadCluster(s.TLSDir, s.ID)
	check(t, err)
	c, err := cluster.New(db, cluster.Options{Self: ring.NodeID(s.ID), Placement: place,
		Authority: identity.Authority().ID()})
	check(t, err)
	return c
}

// A cluster from a list began at the feature level of version 1.2, and had no rule for atomic.
func TestListedClusterBeginsAtTheLevelThatAllAllow(t *testing.T) {
	for _, held := range []int{-1, 0, 2} {
		t.Run(fmt.Sprint("held by ", held), func(t *testing.T) {
			p := newListedSet(t)
			p.held = held
			p.template.Hooks.Opened = func(_ context.Context, c Components) error {
				r := c.Cluster.Ring()
				if r.Level != ring.AllowedLevel(held >= 0) || r.Buckets != "atomic=linearizable" {
					t.Errorf("%s begins at level %d with the rules %q", r.Self, r.Level, r.Buckets)
				}
				return nil
			}
			p.bootstrap()
		})
	}
}

func TestClusterOfOneBeginsAtTheHighestLevel(t *testing.T) {
	t.Parallel()
	s := open(t, Config{ID: "n1", Dir: t.TempDir(), TLSDir: t.TempDir(), Listen: anyPort})
	if level := s.Status().Cluster.Level; level != ring.Features {
		t.Errorf("level %d", level)
	}
}

// Two empty nodes served as a second cluster while the third, which had data, was down.
func TestListedNodesServeNoClientBesideASilentOne(t *testing.T) {
	p := newListedSet(t)
	pods := []*testPod{p.start(0), p.start(1)}
	observer := p.observer()
	for i, pod := range pods {
		p.await("an explanation", func() bool {
			_, err := observer.membersAt(t.Context(), p.addrs[i])
			select {
			case <-pod.opened:
				t.Fatalf("n%d has started, or has failed with %v", i, pod.err)
			default:
			}
			return err != nil && strings.Contains(err.Error(), "no confirmation from n2 at "+p.addrs[2])
		})
	}

	for _, pod := range append(pods, p.start(2)) {
		p.opened(pod)
	}
	put(t, pods[1].server, "key")
}

// The only running member is not listed, and the first node of the list has been retired.
func TestOutdatedListFindsTheMemberThatCalls(t *testing.T) {
	p := newListedSet(t)
	listed, list := p.bootstrap(), p.template.Cluster
	p.template.Cluster, p.template.Join = "", p.addrs[0]
	p.opened(p.start(3))
	for _, pod := range listed {
		pod.stop()
	}

	p.template.Cluster, p.template.Join = list, ""
	p.wipe(1)
	pod := p.start(1)
	p.await("an attempt to join", func() bool { return pod.hasLogged("found a running cluster") })
}

// The ID of such a cluster derives from its list and its rules, which lack atomic.
func TestEmptyNodeLearnsTheIDOfAnEarlierCluster(t *testing.T) {
	p := newListedSet(t)
	var want string
	for i := range 2 {
		db, err := lsm.Open(p.config(i).Dir, lsm.Options{})
		check(t, err)
		want = beginFromList(t, db, newSettings(p.config(i))).Ring().Cluster
		check(t, db.Close())
	}

	for _, pod := range p.bootstrap() {
		if got := pod.server.Status().Cluster.Cluster; got != want {
			t.Errorf("cluster %s, want %s", got, want)
		}
	}
}

// Below the newest feature level, the members cannot tell which partitions are lost. Two of three that had lost their
// disks rejoined without a vote, and the cluster served the outdated values of the third.
func TestLostMajorityOfVotersDoesNotRejoinBelowTheFeatureLevel(t *testing.T) {
	p := newListedSet(t)
	p.held = 0
	for i, pod := range p.bootstrap()[1:] {
		pod.stop()
		p.wipe(i + 1)
	}

	const command = "kvd node recover --dead n1,n2 --accept-loss"
	observer := p.observer()
	for i, pod := range []*testPod{p.start(1), p.start(2)} {
		p.await("the advice to clients and in the log", func() bool {
			_, err := observer.membersAt(t.Context(), p.addrs[i+1])
			return strings.Contains(fmt.Sprint(err), command) && pod.hasLogged("kvd node recover --dead n")
		})
		select {
		case <-pod.opened:
			t.Errorf("the node has rejoined, or has failed with %v", pod.err)
		case <-time.After(requestTimeout):
		}
	}
}

// The third node stops after its confirmation, so the bootstrap stays incomplete. The disk with which the second
// returned passed for its first one.
func TestDiskThatIsLostDuringTheBootstrapDoesNotCount(t *testing.T) {
	p := newListedSet(t)
	stopping := p.observer()
	stopping.s = newSettings(p.config(2))
	stopping.log = slog.New(slog.DiscardHandler)
	var err error
	stopping.db, err = lsm.Open(p.config(2).Dir, lsm.Options{})
	check(t, err)
	check(t, stopping.identify())
	session, err := stopping.startSession(t.Context(), true)
	check(t, err)
	pods := []*testPod{p.start(0), p.start(1)}
	p.opened(pods[0])
	check(t, errors.Join(session.end(), stopping.db.Close()))
	put(t, p.opened(pods[1]), "key")

	for _, pod := range pods {
		pod.stop()
	}
	p.wipe(0)
	pods[1] = p.start(1)
	p.opened(pods[1])
	p.opened(p.start(0))
	pods[1].stop()
	p.wipe(1)
	p.opened(p.start(1))
	last := p.opened(p.start(2))
	p.await("the end of the bootstrap", func() bool { h := last.Status().Health; return !h.VotersChanging })
	if last.Status().Health.Losses == 0 {
		t.Error("no loss is reported")
	}
}

// An initial member never stored that it had nothing to catch up on, and took its disk for a new one after a restart.
func TestInitialMemberRestartsBesideADeadOne(t *testing.T) {
	p := newListedSet(t)
	pods := p.bootstrap()
	put(t, pods[0].server, "key")
	pods[2].stop()
	pods[1].stop()
	p.opened(p.start(1))
	p.await("a read", func() bool {
		v, err := pods[0].server.Client().Get(t.Context(), []byte("key"), client.ReadOptions{})
		return err == nil && len(v.All) == 1
	})
}

func TestRebuiltClusterHasAnotherID(t *testing.T) {
	p := newListedSet(t)
	pods := p.bootstrap()
	former := pods[0].server.Status().Cluster.Cluster
	for i, pod := range pods {
		pod.stop()
		p.wipe(i)
	}
	if p.bootstrap()[0].server.Status().Cluster.Cluster == former {
		t.Error("the new cluster passes for the former one")
	}
}

func TestEmptyNodeJoinsWhenAMajorityReturns(t *testing.T) {
	p := newListedSet(t)
	pods := p.bootstrap()
	put(t, pods[0].server, "key")
	pods[1].stop()
	pods[2].stop()
	p.wipe(2)

	pod := p.start(2)
	p.await("an attempt to join", func() bool { return pod.hasLogged("starting before the voters") })
	p.opened(p.start(1))
	wantKey(t, p.opened(pod), "key")
}
