package cluster

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A node that most of its peers reject has been declared dead or removed, or belongs to another
// cluster. It would give clients a wrong ring, with which some requests would succeed and others
// fail. It therefore rejects all client requests.

// rejectedError rejects a client request. It wraps ErrDraining, so that clients try another node.
type rejectedError struct {
	by    []ring.NodeID
	cause string // "" if it is unknown
}

func (e *rejectedError) Error() string {
	if e.cause != "" {
		return fmt.Sprintf("this node is rejected by %s: %s", env.JoinIDs(e.by), e.cause)
	}
	return fmt.Sprintf("this node is rejected by %s. Possible causes: it was declared dead or "+
		"removed (join again with an empty data directory); it belongs to another cluster; its "+
		"certificate does not match the cluster's; or it is a copy of a running node",
		env.JoinIDs(e.by))
}

func (e *rejectedError) Unwrap() error { return wire.ErrDraining }

// checkServing returns the reason why client requests are rejected, or nil if they are served.
func (a *admission) checkServing() error {
	if err := a.checkServingWithoutDisk(); err != nil {
		return err
	}
	return a.replica.StallError()
}

// checkServingWithoutDisk is checkServing for requests that do not need the local disk.
func (a *admission) checkServingWithoutDisk() error {
	if a.node.IsDraining() {
		return wire.ErrDraining
	}
	if a.core.Env.IsReverted() {
		return env.ErrReverted
	}
	if err := a.dispute.check(); err != nil {
		return err
	}
	if e := a.rejected.Load(); e != nil {
		return e
	}
	return nil
}

// exclusion tracks how long this node has been rejected, and whether that has been logged.
type exclusion struct {
	since    time.Time
	isLogged bool
}

// exclusionPause is how long a rejection lasts before it is logged as an error. A node that has
// just joined is rejected until the other members learn of it.
const exclusionPause = 2 * time.Second

// updateRejection makes the node reject clients while more peers reject it than accept it.
func (a *admission) updateRejection() {
	a.core.Mutex.Lock()
	defer a.core.Mutex.Unlock()

	// was is the error with which clients have been rejected so far, or nil. The first switch only
	// logs. The second one replaces the error, which lists the peers that reject this node.
	was, is := a.rejected.Load(), a.core.Env.IsRejected()
	x := &a.exclusion
	switch {
	case is && was == nil:
		*x = exclusion{since: time.Now()}
	case is && !x.isLogged && time.Since(x.since) > exclusionPause:
		x.isLogged = true
		a.log.Error("rejecting client requests: the other members reject this node",
			"reason", was)
	case !is && was != nil && x.isLogged:
		a.log.Info("serving client requests again: the other members accept this node")
	}

	switch {
	case is:
		e := &rejectedError{by: a.core.Env.RejectedBy()}
		if problem, remedy := a.core.Env.MixedBackups(nil); problem != "" {
			e.cause = problem + "; " + remedy
		}
		a.rejected.Store(e)
	case was != nil:
		a.rejected.Store(nil)
	}
}

// PeerDuplicated is called repeatedly while two nodes use the same ID, with their addresses. If the
// ID is this node's own, the other node's address is unknown.
func (a *admission) PeerDuplicated(name string, addrs []string) {
	id := ring.NodeID(name)
	if id == a.self {
		self, _ := a.replica.Placement().Member(id)
		addrs = []string{self.Addr, "elsewhere"}
	}
	slices.Sort(addrs)
	a.core.Mutex.Lock()
	isNew := a.core.NoteDuplicate(id, addrs, a.clock.instant().Since)
	a.core.Mutex.Unlock()
	if isNew {
		a.log.Error("two nodes use the same ID; stop one of them, or writes will be "+
			"lost", "node", name, "addresses", strings.Join(addrs, ", "))
	}
}
