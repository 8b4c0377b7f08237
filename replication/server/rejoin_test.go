package server

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/wire"
)

// outdatedList bootstraps n0 to n2 from a member list, lets n3 and n4 join, and stops the listed
// nodes. It returns the two that are running.
func outdatedList(t *testing.T) (p *podSet, joined []*testPod) {
	p = newPodSet(t, 3)
	list := p.template.Cluster
	p.template.Join = ""
	listed := p.bootstrap()

	p.template.Cluster, p.template.Join = "", p.addrs[0]
	for i := 3; i < 5; i++ {
		joined = append(joined, p.start(i))
		p.opened(joined[i-3])
	}
	for _, pod := range joined {
		p.await("the joins", func() bool {
			r := pod.server.Status().Cluster
			return len(r.Members) == 5 && r.Epoch > 1
		})
	}

	for _, pod := range listed {
		pod.stop()
	}
	p.template.Cluster, p.template.Join = list, ""
	return p, joined
}

// Two nodes that had lost their disks formed a second, empty cluster with the ID of the real one.
func TestOutdatedListRejoinsWhenAMemberCalls(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	p, _ := outdatedList(t)
	p.wipe(0)
	p.wipe(1)

	for _, pod := range []*testPod{p.start(0), p.start(1)} {
		s := p.opened(pod)
		p.await("the rejoin", func() bool { return len(s.Status().Cluster.Members) == 5 })
	}
}

// Two of three members had lost their disks. They rejoined without a vote, and the cluster served
// the outdated values of the third, although no operator had accepted a loss.
func TestLostMajorityOfVotersDoesNotRejoinByItself(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	p := newPodSet(t, 3)
	for i, pod := range p.bootstrap()[1:] {
		pod.stop()
		p.wipe(i + 1)
	}

	for _, pod := range []*testPod{p.start(1), p.start(2)} {
		p.await("an attempt to join", func() bool { return pod.hasLogged("kvd node recover") })
		select {
		case <-pod.opened:
			t.Errorf("the node has rejoined, or has failed with %v", pod.err)
		case <-time.After(requestTimeout):
		}
	}
}

func TestEmptyNodeRejoinsAfterARestart(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	p, joined := outdatedList(t)
	for _, pod := range joined {
		pod.stop()
	}
	p.wipe(0)
	single := p.start(0)
	p.opened(single)
	single.stop()

	s := p.opened(p.start(0))
	p.template.Cluster = ""
	p.opened(p.start(3))
	p.opened(p.start(4))
	p.await("the rejoin", func() bool { return len(s.Status().Cluster.Members) == 5 })
}

func TestClusterIsRebuiltBesideOneOldMember(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	p, joined := outdatedList(t)
	joined[1].stop()
	for i := range p.listed {
		p.wipe(i)
	}

	first := p.start(0)
	s := p.opened(first)
	p.await("a call", func() bool { return first.hasLogged("too few of its members respond") })
	brief, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if _, err := s.Client().Members(brief, nil, false); !errors.Is(err, wire.ErrDraining) {
		t.Errorf("a request before the bootstrap: %v", err)
	}
	if why := s.Status().Health.NotReady; !strings.Contains(why, "--join "+p.addrs[3]) {
		t.Errorf("the node is not ready because of %q", why)
	}

	p.opened(p.start(1))
	p.opened(p.start(2))
	p.await("the bootstrap", func() bool { return s.Status().Health.NotReady == "" })
	put(t, s, "key")
	if members := s.Status().Cluster.Members; len(members) != 3 {
		t.Errorf("the new cluster has the members %+v", members)
	}
}
