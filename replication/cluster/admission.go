package cluster

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/internal/core"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/peergate"
	"kvd/replication/internal/member/replica"
	"kvd/replication/node"
	"kvd/replication/ring"
)

// admission decides which peers may connect to this node, and whether the node may serve clients.
//
// It is the gate of the transport (netquic.PeerGate), which decides whether a node with a valid
// certificate may connect. A copy of a node has the same certificate as the original, so each node
// also sends a claim, which identifies its cluster, disk and topology. The rules that judge a
// claim, and the reasons for a rejection, are in package peergate. A rival is another connection
// that is open under the name of a connecting node. It belongs either to a copy of that node, or to
// its previous process, which was killed.
//
// The peers judge this node in the same way. It refuses clients while most of them reject it
// (admission_rejected.go), or while a former cluster claims this one
// (dispute.go). Every request checks that with checkServing, which takes no lock.
type admission struct {
	self       ring.NodeID
	core       *core.Core
	replica    *replica.Replica
	node       *node.Node
	loop       *eventLoop
	membership *membership
	dispute    *dispute
	clock      *clock
	log        *slog.Logger

	rejected atomic.Pointer[rejectedError] // if set, client requests are rejected with it

	exclusion  exclusion // under core.Mutex; how long this node has been rejected
	rejections streaks   // of peer connections, in both directions
}

const (
	// rivalTimeout is longer than the connection of a killed process stays open. A rival that
	// lasts for so long is a running process.
	rivalTimeout = 12 * time.Second
	// redialInterval is longer than the pause between two attempts of a node to connect.
	redialInterval = 10 * time.Second
)

// errDuplicate stops a node that no peer admits because another process has its name.
var errDuplicate = errors.New("another process is connected to the cluster under the ID of this " +
	"node; a copy of a data directory cannot run beside the original")

// streak tracks an event that repeats at every attempt to connect, such as a rejection. A pause of
// more than redialInterval ends it. Only the first event of a streak is logged.
type streak struct{ first, last time.Time }

// streaks are the current streaks, by node name and event. The zero value is ready for use.
type streaks struct {
	mu  sync.Mutex
	all map[[2]string]streak
}

// repeat records an occurrence of an event that concerns a node, and returns for how long it has
// been repeating.
func (s *streaks) repeat(name, event string) (lasted time.Duration, isFirst bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	key := [2]string{name, event}
	x := s.all[key]
	isFirst = now.Sub(x.last) > redialInterval
	if isFirst {
		x.first = now
	}
	if s.all == nil {
		s.all = make(map[[2]string]streak)
	}
	s.all[key] = streak{x.first, now}
	return now.Sub(x.first), isFirst
}

// isRunning reports whether an event that concerns a node has occurred within redialInterval.
func (s *streaks) isRunning(name, event string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Since(s.all[[2]string{name, event}].last) <= redialInterval
}

// harmlessCall is the event of a non-member whose call stops nothing.
const harmlessCall = "harmless call"

// HearsNonMember reports whether a node that is no member may state its claim. Only an initial
// member needs it. A removed node learns of its removal from the refusal of its certificate, so a
// harmless one is heard only once in each redialInterval.
func (a *admission) HearsNonMember(name string) bool {
	return a.isInitialMember() && !a.rejections.isRunning(name, harmlessCall)
}

func (a *admission) isInitialMember() bool {
	self, _ := a.replica.Placement().Member(a.self)
	return a.dispute.record.Load().hasBootstrappedAt(self.Addr)
}

func (a *admission) gate() peergate.Gate {
	return peergate.Gate{Env: a.core.Env, Histories: &a.core.Topology.Histories}
}

// claimFor returns what this node states about itself. The caller holds core.Mutex.
func (a *admission) claimFor(name string) peergate.Claim {
	own := a.gate().ClaimFor(ring.NodeID(name))
	own.Since = a.dispute.record.Load().Since
	return own
}

// PeerClaim returns what this node states when it connects to the named peer.
func (a *admission) PeerClaim(name string) []byte {
	a.core.Mutex.Lock()
	defer a.core.Mutex.Unlock()
	return a.claimFor(name).Encode()
}

// AdmitPeer returns "" if the node that connects from addr may act as the member with this name,
// and otherwise the reason for rejecting it. rival is the address of another connection with the
// same name.
func (a *admission) AdmitPeer(name, addr, rival string, claim []byte) (rejection string) {
	from := peergate.Caller{Claim: peergate.DecodeClaim(claim), Addr: addr, HasRival: rival != ""}
	a.core.Mutex.Lock()
	own := a.claimFor(name)
	m, isMember := a.core.Env.Place.Member(ring.NodeID(name))
	from.IsReached = a.core.Env.Link(m.ID).Up || addr == m.Addr
	a.core.Mutex.Unlock()

	isClaim := a.isInitialMember() && peergate.IsFormerMember(own, from.Claim) &&
		a.dispute.noteClaim(ring.Claim{Cluster: fmt.Sprintf("%016x", from.Claim.Cluster),
			By: ring.NodeID(name), Addr: addr, Node: a.self})
	switch {
	case !isMember && !isClaim:
		a.rejections.repeat(name, harmlessCall)
		return ""
	case !isMember:
		// The transport closes the connection without a reason. A rejection would count against the
		// caller, and could make the former cluster refuse its own clients.
		return ""
	}
	if rejection = a.admitMember(m, from); rejection == "" {
		return ""
	}

	lasted, isFirst := a.rejections.repeat(name, "rejected: "+rejection)
	if isFirst {
		a.log.Warn("rejected a connection from a node", "node", name, "address", addr,
			"reason", rejection)
	}
	// The duplicate has persisted, so report that two nodes use this ID.
	if rejection == peergate.RejectDuplicate && lasted > rivalTimeout/2 {
		a.PeerDuplicated(name, []string{rival, addr})
	}
	return rejection
}

// admitMember applies the rules of package peergate, and logs what the caller has revealed.
func (a *admission) admitMember(m ring.Member, from peergate.Caller) (rejection string) {
	a.core.Mutex.Lock()
	wasReverted := a.core.Env.IsReverted()
	rejection = a.gate().Admit(m, from)
	isReverted := a.core.Env.IsReverted()
	problem, remedy := a.core.Env.MixedBackups(nil)
	a.core.Mutex.Unlock()

	if rejection == peergate.RejectBackup {
		if _, isFirst := a.rejections.repeat("", problem); isFirst {
			a.log.Error(problem, "remedy", remedy)
		}
	}
	if isReverted && !wasReverted {
		a.log.Warn(env.ErrReverted.Error(), "seen_later_by", m.ID)
	}
	return rejection
}

// PeerRefused notifies the node that it rejected a peer's certificate or, if byPeer is set, that
// the peer rejected this node's certificate.
func (a *admission) PeerRefused(name string, byPeer bool, err error) {
	switch _, isMember := a.replica.Placement().Member(ring.NodeID(name)); {
	case byPeer:
		a.warnUnlessConnected(name, err, "a peer rejects this node as a non-member, as declared "+
			"dead, or for an invalid certificate; the peer's log has the reason")
		a.core.Mutex.Lock()
		a.core.Env.SetStanding(ring.NodeID(name), env.Rejecting)
		a.core.Mutex.Unlock()
		a.updateRejection()
	case name != "" && !isMember:
		a.warnUnlessConnected(name, err,
			"rejected a node that is not a member of the cluster or was declared dead")
	default:
		a.log.Warn("rejected a peer's certificate", "node", name, "reason", err)
	}
}

// joinGrace is the time in which the members normally learn of a node that has joined, and connect
// to it.
const joinGrace = 3 * time.Second

// warnUnlessConnected logs the rejection of a non-member. A node that has just joined connects to
// the members at once, and those that have not learned of it yet reject it. That is harmless, so
// the message becomes a warning only if the two nodes are still not connected after joinGrace.
func (a *admission) warnUnlessConnected(name string, err error, message string) {
	a.log.Info(message, "node", name, "reason", err)

	time.AfterFunc(joinGrace, func() {
		a.core.Mutex.Lock()
		_, isMember := a.core.Env.Place.Member(ring.NodeID(name))
		isConnected := isMember && a.core.Env.Link(ring.NodeID(name)).Up
		a.core.Mutex.Unlock()

		if !isConnected && !a.loop.stopped.Load() {
			a.log.Warn(message, "node", name, "reason", err)
		}
	})
}

// PeerRejected is called each time a peer rejects a connection from this node.
func (a *admission) PeerRejected(name, rejection string) {
	lasted, isFirst := a.rejections.repeat(name, "rejects: "+rejection)
	if isFirst {
		a.log.Warn("a node rejects connections from this one", "node", name, "reason",
			rejection)
	}
	if !peergate.CountsAgainstCaller(rejection) {
		return
	}

	a.core.Mutex.Lock()
	a.core.Env.SetStanding(ring.NodeID(name), env.Rejecting)
	isAdmitted := a.core.Env.Standings[env.Accepting] > 0
	a.core.Mutex.Unlock()

	// The node rejects clients while more peers reject it than accept it. It stops altogether if
	// its disk has been replaced, or if it is a duplicate that no peer admits.
	a.updateRejection()
	switch {
	case rejection == peergate.RejectReplaced:
		a.membership.signalGone(ErrReplaced)
	case rejection == peergate.RejectDuplicate && lasted > rivalTimeout && !isAdmitted:
		a.membership.signalGone(errDuplicate)
	}
}
