package daemon

import (
	"fmt"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/status"
	"kvd/replication/wire"
)

// peerWait is how long after its start a node expects connections to its peers. A peer that is
// still not connected then counts as down, and readiness does not wait for it.
const peerWait = 10 * time.Second

// syncGate is the additional check of /readyz?synced, which paces rolling updates: a restarted
// member is ready only when it has received the writes that it missed. Once passed, the check stays
// passed, so that the return of a peer does not make the other members unready.
//
// Below, a node is called full if its disk is full and the probe has the parameter allow-full.
type syncGate struct {
	isConnected atomic.Bool // the node has reached its peers while its disk was full
	passed      atomic.Bool
}

// checks returns the readiness checks that r asks for. The query parameters synced and majority
// each add a check on a cluster member, and allow-full removes one.
func (g *syncGate) checks(r *http.Request, s *status.Node) []status.Check {
	checks := s.Readiness()
	query := r.URL.Query()

	// The disks of replicas fill up together. If that made all of them unready, no client could
	// reach them to delete data. With ?allow-full, a full node therefore stays ready.
	isFull := query.Has("allow-full") && s.EngineState() == status.DiskFull
	if isFull {
		isAboutWrites := func(c status.Check) bool { return c.Name == status.TakesWrites }
		checks = slices.DeleteFunc(checks, isAboutWrites)
	}
	if s.Health == nil || s.Cluster == nil {
		return checks
	}

	add := func(name, why string) {
		checks = append(checks, status.Check{Name: name, OK: why == "", Why: why})
	}
	if query.Has("synced") {
		add("synced", g.whyNotPassed(s, isFull))
	}
	if query.Has("majority") {
		add("majority", whyNoMajority(s.Cluster))
	}
	return checks
}

// whyNotPassed returns "" if the gate is open. A full node cannot receive the writes that it
// missed, so it only has to reach its peers.
func (g *syncGate) whyNotPassed(s *status.Node, isFull bool) (why string) {
	switch {
	case g.passed.Load(), isFull && g.isConnected.Load():
		// A check that has passed once is not repeated.
	case isFull:
		why = whyNotConnected(s)
		g.isConnected.CompareAndSwap(false, why == "")
	default:
		why = whyNotSynced(s)
		g.passed.CompareAndSwap(false, why == "" && s.Health.NotReady == "")
	}
	return why
}

// whyNoMajority returns "" if a member reaches more than half of the members.
func whyNoMajority(r *wire.Ring) string {
	if n, all := frontend.ReachedMembers(r); 2*n <= all {
		return fmt.Sprintf("the node reaches only %d of %d members, including itself", n, all)
	}
	return ""
}

// whyNotConnected returns "" if a member is connected to the peers that are running.
func whyNotConnected(s *status.Node) string {
	reachesPeer := false
	for _, m := range s.Cluster.Members {
		switch {
		case m.ID == s.Cluster.Self:
			// The node is not its own peer.
		case m.Connected:
			reachesPeer = true
		case s.Uptime() < peerWait:
			return fmt.Sprintf("connecting to %s", m.ID)
		}
	}
	// An update that isolates the node, for example with another CA, must stop at that node.
	if !reachesPeer && len(s.Cluster.Members) > 1 {
		return "no other member is reachable"
	}
	return ""
}

// whyNotSynced returns "" if a member has compared all its partitions with the running replicas.
func whyNotSynced(s *status.Node) string {
	if why := whyNotConnected(s); why != "" {
		return why
	}
	// After a crash, the comparison has to wait until the node has read all its data. If all nodes
	// crash together, none would be ready for that long, although all of them can serve.
	isRebuilding := s.Health.BuildingTrees && s.Uptime() >= peerWait
	if c := s.Health.CatchUp; c.Unverified > 0 && !isRebuilding {
		return fmt.Sprintf("%d of %d partitions have not been compared with the other replicas "+
			"since the node started", c.Unverified, c.Partitions)
	}
	return ""
}
