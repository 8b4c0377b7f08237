package daemon

import (
	"fmt"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/status"
)

// peerWait is how long after its start a node expects connections to its peers. A peer that is
// still not connected then counts as down, and readiness does not wait for it.
const peerWait = 10 * time.Second

// syncGate is the additional check of /readyz?synced, which paces rolling updates: a restarted
// member is ready only when it has received the writes that it missed. Once passed, the check stays
// passed, so that the return of a peer does not make the other members unready.
type syncGate struct{ passed atomic.Bool }

// checks returns the readiness checks that r asks for.
func (g *syncGate) checks(r *http.Request, s *status.Node) []status.Check {
	checks := s.Readiness()
	// Replicas fill together. If all were unready, nothing could reach them to delete data.
	if r.URL.Query().Has("allow-full") && s.EngineState() == status.DiskFull {
		isAboutWrites := func(c status.Check) bool { return c.Name == status.TakesWrites }
		return slices.DeleteFunc(checks, isAboutWrites) // nor can it receive missed writes
	}
	if !r.URL.Query().Has("synced") || s.Health == nil || s.Cluster == nil {
		return checks
	}
	why := ""
	if !g.passed.Load() {
		why = whyNotSynced(s)
		g.passed.CompareAndSwap(false, why == "" && s.Health.NotReady == "")
	}
	return append(checks, status.Check{Name: "synced", OK: why == "", Why: why})
}

// whyNotSynced returns "" if a member has compared all its partitions with the running replicas.
func whyNotSynced(s *status.Node) string {
	reachesPeer := false
	for _, m := range s.Cluster.Members {
		switch {
		case m.ID == s.Cluster.Self:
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
	// After a crash, the comparison has to wait until the node has read all its data. If all nodes
	// crash together, none would be ready for that long, although all of them can serve.
	isRebuilding := s.Health.BuildingTrees && s.Uptime() >= peerWait
	if c := s.Health.CatchUp; c.Unverified > 0 && !isRebuilding {
		return fmt.Sprintf("%d of %d partitions have not been compared with the other replicas "+
			"since the node started", c.Unverified, c.Partitions)
	}
	return ""
}
