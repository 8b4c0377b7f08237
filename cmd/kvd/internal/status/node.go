package status

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// Node is the status of one node: a replication.Status with the concrete types that kvd uses for
// Transport, Exposure, Resources and Backup.
type Node struct {
	replication.Status
	Transport netquic.Metrics `json:"transport"`
	Exposure  *Exposure       `json:"exposure"`
	Resources *Resources      `json:"resources"`
	Backup    *Backup         `json:"backup"`
	Local     Local           `json:"-"`
}

// Local is the part of a node's status that only its own process knows, because the status response
// does not include it.
type Local struct {
	Phase    Phase
	Address  string // the listen address
	Requests node.Metrics
	Counts   stats.Counts // zero on a standalone node, as is Peers
	Peers    netquic.PeerMetrics

	// MemtableLimit is the size at which a memtable is flushed, unless the disk is short of space.
	MemtableLimit int64

	// The remaining fields are more expensive, and are collected only for the web page.
	StandaloneKeys uint64               // see node.Node.EstimateKeys
	Members        *wire.ClusterMembers // nil if the request for it failed
}

// Phase is the stage of a node's lifecycle.
type Phase int32

const (
	Serving  Phase = iota // also the phase of a fetched status
	Opening               // the database is not open yet, so the status has only a version
	Starting              // the node is open, but does not accept requests yet
	Stopping              // the front ends or the node are draining
)

// Fetch requests the status of a node.
func Fetch(ctx context.Context, c *client.Client) (s Node, err error) {
	raw, err := c.Status(ctx)
	if err != nil {
		return s, err
	}
	if err := json.Unmarshal(raw, &s); err != nil {
		return s, fmt.Errorf("decode the status response: %w", err)
	}
	return s, nil
}

// name returns the name of the node in issues. A standalone node has no ID.
func (s *Node) name() string {
	if s.Cluster == nil {
		return "the node"
	}
	return string(s.Cluster.Self)
}

func (s *Node) lacksUsers() bool { return s.Exposure != nil && s.Exposure.LacksUsers }

// Uptime returns the time since the node started.
func (s *Node) Uptime() time.Duration {
	return time.Duration(s.UptimeSeconds * float64(time.Second))
}

// EstimateKeys estimates the number of keys on a standalone node, or in the whole cluster. For a
// cluster it extrapolates from the count in the member's Merkle trees, and ok is false if that
// count is incomplete.
func (s *Node) EstimateKeys() (n uint64, ok bool) {
	if s.Cluster == nil {
		return s.Local.StandaloneKeys, true
	}
	if h := s.Health; h != nil {
		isCountIncomplete := h.Starting || h.BuildingTrees || h.CatchUp.Missing > 0
		if isCountIncomplete {
			return 0, false
		}
	}

	// Objects includes tombstones. Their share is known for the partitions of which the node is the
	// first owner, and is assumed to be the same in the others.
	live := uint64(s.Cluster.Objects)
	if h := s.Health; h != nil && h.Tombstones.Count > 0 {
		t := &h.Tombstones
		live = uint64(float64(live) * float64(t.LiveKeys) / float64(t.LiveKeys+t.Count))
	}

	// Extrapolate from the partitions that this node owns to all partitions.
	for _, m := range s.Cluster.Members {
		if m.ID == s.Cluster.Self && m.Partitions > 0 {
			return live * ring.Partitions / uint64(m.Partitions), true
		}
	}
	return 0, false
}

// Check is one condition for sending requests to a node.
type Check struct {
	Name string `json:"name"`
	OK   bool   `json:"ok"`
	Why  string `json:"why,omitempty"` // empty if OK
	// Detail may replace Why for trusted callers. It quotes an error, which can contain paths.
	Detail string `json:"-"`
}

// TakesWrites is the name of the check of the storage engine.
const TakesWrites = "takes-writes"

// Readiness evaluates the conditions of /readyz.
func (s *Node) Readiness() (all []Check) {
	add := func(name string, ok bool, why string) {
		if ok {
			why = ""
		}
		all = append(all, Check{Name: name, OK: ok, Why: why})
	}

	phase := s.Local.Phase
	add("database-open", phase != Opening, "the database is still being opened")
	add("serving", phase != Opening && phase != Starting,
		"the node is not accepting connections yet")
	add("not-draining", phase != Stopping, "the node is shutting down")

	if phase != Opening {
		state := s.EngineState()
		add(TakesWrites, state == Writable, state.String())
		if state != Writable {
			all[len(all)-1].Detail = s.EngineText()
		}
	}

	if s.Health == nil && s.lacksUsers() { // a member reports this in NotReady
		add("has-users", false, "the stored users cannot be read")
	}

	if h := s.Health; h != nil {
		why := h.NotReady
		if h.CatchUp.Missing > 0 {
			why += "; " + catchUpProgress(&h.CatchUp)
		}
		add("caught-up", h.NotReady == "", why)
	}
	return all
}
