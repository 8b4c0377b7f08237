package env

import (
	"fmt"
	"slices"
	"strings"

	"kvd/replication/internal/feed"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file holds queries about the current topology, and helpers for lists of nodes. The topology
// records a disk ID for each member (ring.Member.Disk, or 0 while it is unknown). A copy of a disk
// gets another ID, so a member that returns with an empty or a restored disk is recognized.

// IsRestored reports whether this node runs on a copy of a member's disk that no recovery has
// recorded in the topology yet.
func (e *Env) IsRestored() bool {
	m, _ := e.Place.Member(e.Self)
	if m.Disk == e.Config.Disk {
		return false
	}
	// An unrecorded disk that started empty is a replacement, unless it was copied since.
	return e.Copied || (m.Disk != 0 && !e.StartedEmpty)
}

// OnRecordedDisk reports whether the topology records this node's disk.
func (e *Env) OnRecordedDisk() bool {
	m, _ := e.Place.Member(e.Self)
	return m.Disk != 0 && m.Disk == e.Config.Disk
}

// SourceOf returns a member and the disk that the topology records for it. A partition stream names
// its source in this way in the journal of the change feed; see package feed.
//
// A stream must call SourceOf when it begins. If the source's disk is replaced meanwhile, a marker
// with the old disk merely makes watchers scan, whereas one with the new disk would hide that
// entries were lost.
func (e *Env) SourceOf(id ring.NodeID) feed.Source {
	m, _ := e.Place.Member(id)
	return feed.Source{Node: id.Number(), Disk: m.Disk}
}

// JoinIDs formats node IDs as a comma-separated list.
func JoinIDs(ids []ring.NodeID) string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = string(id)
	}
	return strings.Join(names, ", ")
}

// NotLinearizable rejects a condition or a counter outside a linearizable bucket, and says which
// buckets support them.
func (e *Env) NotLinearizable() error {
	rules := *e.Replica.Rules()
	return fmt.Errorf("%w: %s", wire.ErrNotLinearizable, rules.WayOut())
}

// IsReplaced reports whether the member id runs on a disk that has data, but is not the one that
// the topology records for it. isFresh says that the disk started empty, and is thus a legitimate
// replacement. The result is false before the first membership change (epoch 1), because all
// members may have been restored from copies.
func (e *Env) IsReplaced(id ring.NodeID, disk uint64, isFresh bool) bool {
	m, _ := e.Place.Member(id)
	return e.Place.Epoch > 1 && m.Disk != 0 && m.Disk != disk && !isFresh
}

// Level returns the cluster's feature level.
func (e *Env) Level() uint64 {
	if e.Topology == nil {
		return 0
	}
	return e.Topology.Level
}

// Generation returns the generation of the current topology.
func (e *Env) Generation() uint64 {
	if e.Topology == nil {
		return 0
	}
	return e.Topology.Line
}

// IsLinearizable reports whether key is in a linearizable bucket.
func (e *Env) IsLinearizable(key []byte) bool {
	return e.Config.Policy(key) == version.Linearizable
}

// Without returns a new slice of the nodes other than id.
func Without(ids []ring.NodeID, id ring.NodeID) (rest []ring.NodeID) {
	for _, x := range ids {
		if x != id {
			rest = append(rest, x)
		}
	}
	return rest
}

// HasLeft reports whether a node has left a partition and may not have dropped it yet.
func (e *Env) HasLeft(id ring.NodeID, part ring.Partition) bool {
	move := e.Place.Move(part)
	return move != nil && slices.Contains(move.Left, id)
}

// Pick returns a new slice of the nodes that satisfy the predicate.
func Pick(nodes []ring.NodeID, is func(ring.NodeID) bool) []ring.NodeID {
	return slices.DeleteFunc(slices.Clone(nodes), func(id ring.NodeID) bool { return !is(id) })
}
