package server

import (
	"fmt"
	"strings"
	"testing"

	"kvd/netquic"
	"kvd/replication/client"
)

// grownAndStopped bootstraps a cluster with a key, adds the unlisted node n3, and stops all nodes.
func (p *podSet) grownAndStopped() {
	pods := p.bootstrap()
	put(p.t, pods[0].server, "key")
	pods = append(pods, p.startUnlisted())
	p.opened(pods[3])
	for _, pod := range pods {
		pod.stop()
	}
}

func (p *podSet) startUnlisted() *testPod {
	defer func(template Config) { p.template = template }(p.template)
	p.template.Cluster, p.template.Join = "", p.addrs[0]
	return p.start(3)
}

func (p *podSet) awaitClaimed(want bool, pods ...*testPod) {
	p.t.Helper()
	for _, pod := range pods {
		p.await(fmt.Sprint("claimed: ", want), func() bool {
			return p.opened(pod).Status().Health.IsClaimed == want
		})
	}
}

// The initial members lost their disks, and served as a second cluster beside the former one. Here,
// that cluster has a member that the former one does not know, and so never calls.
func TestClaimStopsTheWholeSecondClusterUntilItIsKept(t *testing.T) {
	p := newListedSet(t)
	p.grownAndStopped()
	for i := range 3 {
		p.wipe(i)
	}
	pods := p.bootstrap()
	p.template.Join = p.addrs[0]
	pods = append(pods, p.start(4))
	p.opened(pods[3])

	former := p.startUnlisted()
	p.awaitClaimed(true, pods...)
	p.awaitClaimed(false, former)
	former.stop()
	pods[3].stop()
	pods[3] = p.start(4)
	if !p.opened(pods[3]).Status().Health.IsClaimed {
		t.Fatal("the claim is forgotten after a restart")
	}

	cert, err := netquic.LoadClient(p.template.TLSDir, "n4")
	check(t, err)
	conn, err := netquic.NewClient(p.addrs[4], netquic.Options{ClientCert: cert})
	check(t, err)
	defer conn.Close()
	p.await("the decision", func() bool {
		_, err := client.NewClient(conn, netquic.ErrInDoubt).Keep(t.Context(), false)
		return err == nil
	})
	p.awaitClaimed(false, pods...)

	former = p.startUnlisted()
	p.await("the refusal of the former member", func() bool {
		return strings.Contains(p.opened(former).Status().Health.NotReady, "reject")
	})
	put(t, pods[0].server, "new")
}

// An empty node knew of its cluster only until it restarted, and then confirmed a bootstrap.
func TestEmptyNodeRemembersItsCluster(t *testing.T) {
	p := newListedSet(t)
	p.grownAndStopped()
	for i := range 3 {
		p.wipe(i)
	}
	former, called := p.startUnlisted(), p.start(1)
	p.await("a call", func() bool { return called.hasLogged("found a running cluster") })
	former.stop()
	called.stop()

	pods := []*testPod{p.start(0), p.start(1), p.start(2)}
	p.await("the advice", func() bool {
		if pods[0].hasLogged("bootstrapping a cluster") {
			t.Fatal("a second cluster")
		}
		return pods[1].hasLogged("on an empty data directory")
	})

	pods[1].stop()
	p.wipe(1)
	p.opened(p.start(1))
}
