package sim

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/peergate"
)

const redialPause = 2 * time.Second

// admits does what the transport does when the present processes of n and m first connect: each
// states its claim, and judges that of the other. It reports whether they are connected.
func (n *Node) admits(m *Node) bool {
	switch {
	case !n.Up || !m.Up || n == m || n.admitted[m] == m.Process:
		return true
	case n.Cluster.Net.Now() < min(n.redialsAt[m], m.redialsAt[n]):
		return false
	}

	byN, byM := n.judge(m), m.judge(n)
	if byN == "" && byM == "" {
		n.admitted[m], m.admitted[n] = m.Process, n.Process
		return true
	}
	m.rejectedBy(n, byN)
	n.rejectedBy(m, byM)
	return false
}

func (n *Node) gate() peergate.Gate {
	return peergate.Gate{Env: n.Core.Env, Histories: &n.Core.Topology.Histories}
}

// judge returns the reason why n rejects m, or "".
func (n *Node) judge(m *Node) (rejection string) {
	e := n.Core.Env
	wasIsolated := e.IsReverted()
	claim := m.gate().ClaimFor(n.ID)
	member, isMember := e.Place.Member(m.ID)
	if isMember && n.Cluster.Setup.JudgesPeers {
		rejection = n.gate().Admit(member,
			peergate.Caller{Claim: &claim, Addr: member.Addr, IsReached: true})
	} else if h := &n.Core.Topology.Histories; h.ShowsRevert(claim.Sightings) {
		h.Isolate()
	}

	if e.IsReverted() && !wasIsolated && !n.wasReverted {
		n.Cluster.Failf("%s takes its disk for a reverted one", n.ID)
	}
	return rejection
}

// rejectedBy handles a failed attempt to connect to m. rejection is "" if only n has rejected m.
func (n *Node) rejectedBy(m *Node, rejection string) {
	s, process := n.Cluster, n.Process
	n.redialsAt[m] = s.Net.Now() + redialPause
	s.Net.After(redialPause, func() { n.arrivesInProcess(process, func() { n.linkSoon(m) }) })
	if rejection == "" || !peergate.CountsAgainstCaller(rejection) {
		return
	}

	s.Counters["rejected: "+rejection]++
	n.Core.Env.SetStanding(m.ID, env.Rejecting)
	if rejection == peergate.RejectReplaced {
		s.Net.After(0, func() { n.arrivesInProcess(process, n.Leave) })
	}
}
