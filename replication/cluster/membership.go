package cluster

import (
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/internal/core"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// membership follows the topology for the program around the member. After each change it gives
// the transport the new member list, and signals Gone if this node must stop. A removed member
// stays on that list for removalPause. Its queries take the lock of the core's control shard.
type membership struct {
	self     ring.NodeID
	core     *core.Core
	replica  *replica.Replica
	dispute  *dispute
	log      *slog.Logger
	onChange func([]ring.Member) // Options.Members; may be nil

	gone         chan error    // see Gone
	loggedLevel  atomic.Uint64 // the feature level; see logLevelRise
	loggedLosses atomic.Int64  // see logLosses

	mu        sync.Mutex
	published []ring.Member // the list that the transport was last given
}

// ErrReplaced stops a node whose disk has been replaced by another one. The old disk may hold data
// that has since been deleted, so the node can rejoin only with an empty data directory.
var ErrReplaced = errors.New("the disk of this node was replaced by another one; empty the data " +
	"directory to use it again. If it is a restored copy, run it isolated from the original " +
	"cluster, or restore all nodes and run: kvd node recover")

// ErrGivenUp stops a node that was declared dead.
var ErrGivenUp = errors.New("this node was declared dead and its replicas were rebuilt on other " +
	"nodes; empty its data directory to join again")

// ErrRenewal stops a node whose disk was reverted to a snapshot. It must be created again on the
// same database, and then continues with a new disk.
var ErrRenewal = errors.New("the disk of this node was reverted; restart it to renew the disk")

// removalPause is how long a removed member keeps its connections, so that it learns of its
// removal.
const removalPause = 2 * time.Second

// Gone returns a channel that receives one value when the node is no longer a member and must stop.
// The value is nil if the node was decommissioned and holds no data, and otherwise the reason.
func (ms *membership) Gone() <-chan error { return ms.gone }

// followMembers passes the current members to the transport, and signals Gone if this node must
// stop.
func (ms *membership) followMembers() {
	ms.logLevelRise()
	ms.logLosses()
	ms.dispute.refresh()
	switch m, isMember := ms.replica.Placement().Member(ms.self); {
	case !isMember && !ms.isDeclaredDead():
		ms.signalGone(nil)
	case !isMember, m.State == ring.Lost:
		ms.signalGone(ErrGivenUp)
	case ms.isReplaced():
		ms.signalGone(ErrReplaced)
	case ms.isRenewalDue():
		ms.signalGone(ErrRenewal)
	}

	ms.mu.Lock()
	defer ms.mu.Unlock()

	present := ms.Members()
	gone := notAmong(ms.published, present)
	if len(gone) > 0 {
		time.AfterFunc(removalPause, func() {
			ms.mu.Lock()
			defer ms.mu.Unlock()
			gone = notAmong(gone, ms.Members()) // the members may have changed again
			ms.publish(notAmong(ms.published, gone))
		})
	}
	ms.publish(append(present, gone...))
}

// logLevelRise tells the operator when the feature level has risen.
func (ms *membership) logLevelRise() {
	ms.core.Mutex.Lock()
	level := ms.core.Env.Level()
	before := ms.loggedLevel.Swap(level)
	ms.core.Mutex.Unlock()
	if level > before {
		ms.log.Info("the feature level was raised; versions without it can no longer "+
			"be members", "from", before, "to", level)
	}
}

// logLosses tells the operator when further partitions are lost, and when none is any longer.
func (ms *membership) logLosses() {
	ms.core.Mutex.Lock()
	n := int64(ms.core.Env.Losses.Count())
	before := ms.loggedLosses.Swap(n)
	ms.core.Mutex.Unlock()
	if n > before {
		ms.log.Error("rejecting requests for some partitions", "partitions", n, "reason",
			wire.ErrLossNotAccepted)
	} else if n == 0 && before > 0 {
		ms.log.Info("no partition waits for the acceptance of a loss any longer")
	}
}

// notAmong returns the members that are not among others.
func notAmong(members, others []ring.Member) []ring.Member {
	return slices.DeleteFunc(slices.Clone(members), func(m ring.Member) bool {
		return slices.ContainsFunc(others, func(o ring.Member) bool { return o.ID == m.ID })
	})
}

func (ms *membership) isDeclaredDead() bool {
	ms.core.Mutex.Lock()
	defer ms.core.Mutex.Unlock()
	return ms.core.Topology.Manager.DeclaredDead
}

func (ms *membership) isReplaced() bool {
	ms.core.Mutex.Lock()
	defer ms.core.Mutex.Unlock()
	return ms.core.Topology.Reports.IsDiskReplaced()
}

func (ms *membership) isRenewalDue() bool {
	ms.core.Mutex.Lock()
	defer ms.core.Mutex.Unlock()
	return ms.core.Topology.Histories.IsRenewalDue()
}

// Generation returns [ring.Topology.Generation]. It is 0 until the first forced recovery and
// increases with each one. A node with a lower generation was excluded by a recovery.
func (ms *membership) Generation() uint64 {
	ms.core.Mutex.Lock()
	defer ms.core.Mutex.Unlock()
	return ms.core.Env.Generation()
}

// RefusedBy returns the members that are known to reject this node.
func (ms *membership) RefusedBy() []ring.Member {
	ms.core.Mutex.Lock()
	by := ms.core.Env.RejectedBy()
	ms.core.Mutex.Unlock()
	return slices.DeleteFunc(ms.Members(), func(m ring.Member) bool {
		return !slices.Contains(by, m.ID)
	})
}

// Members returns the members that have not been declared dead, including this node.
func (ms *membership) Members() []ring.Member {
	members := slices.Clone(ms.replica.Placement().Members)
	return slices.DeleteFunc(members, func(m ring.Member) bool { return m.State == ring.Lost })
}

// Buckets returns the bucket rules in the format of Options.Buckets. To follow their
// changes, call it again whenever the callback Options.Members has run.
func (ms *membership) Buckets() string {
	ms.core.Mutex.Lock()
	defer ms.core.Mutex.Unlock()
	return ms.core.Env.Topology.Buckets
}

// Policy returns the policy of the bucket of a key. Unlike Buckets, it takes no lock.
func (ms *membership) Policy(key []byte) version.Policy { return ms.replica.Policy(key) }

// RoundTrip returns the shortest recent round trip to any connected peer, or 0.
func (ms *membership) RoundTrip() (shortest time.Duration) {
	ms.core.Mutex.Lock()
	defer ms.core.Mutex.Unlock()
	for _, l := range ms.core.Env.Links {
		if t := l.MinRoundTrip(); l.Up && t > 0 && (shortest == 0 || t < shortest) {
			shortest = t
		}
	}
	return shortest
}

// publish passes a member list to the transport. The caller holds mu.
func (ms *membership) publish(members []ring.Member) {
	ms.published = members
	if ms.onChange != nil {
		ms.onChange(members)
	}
}

// signalGone signals Gone with the given reason. Only one reason is kept until it is received.
func (ms *membership) signalGone(why error) {
	select {
	case ms.gone <- why:
	default: // already signaled
	}
}

// Settings returns the cluster-wide settings as this node knows them. The caller must not modify
// them.
func (ms *membership) Settings() ring.Settings {
	ms.core.Mutex.Lock()
	defer ms.core.Mutex.Unlock()
	return ms.core.Topology.Manager.Settings()
}

// Ring describes the cluster as this node sees it.
func (ms *membership) Ring() wire.Ring {
	ms.core.Mutex.Lock()
	defer ms.core.Mutex.Unlock()
	return ms.core.Ring()
}
