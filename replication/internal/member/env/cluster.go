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

// This file holds queries about the current topology, and helpers for lists of nodes.
//
// Several queries concern disks. Each data directory has a disk ID, and a copy of it gets another
// one. The topology records one ID for each member (ring.Member.Disk, or 0 while it is unknown). A
// member therefore runs on one of three kinds of disk:
//
//   - The recorded disk. This is the normal case.
//   - A new disk, which started empty after the recorded one was lost. The node catches up from its
//     peers (Env.StartedEmpty is set meanwhile), and the cluster records the new ID.
//   - Any other disk with data: a copy, such as a restored backup, or an earlier disk of the
//     member. It may lack writes and Paxos promises that the member has acknowledged.
//
// IsRestored and IsReplaced both detect the third kind. IsRestored describes this node, in any
// epoch. IsReplaced decides whether a member, which may be this node, is excluded for that reason.

// IsRestored reports whether this node runs on a copy of a member's disk. It becomes false when the
// topology records the copy. A forced recovery of the topology does that; see recovery.go in
// package topology.
func (e *Env) IsRestored() bool {
	m, _ := e.Place.Member(e.Self)
	if m.Disk == e.Config.Disk {
		return false
	}

	// The topology does not record this disk. The first case that applies decides:
	//
	//   - The store was copied from a new disk that was still catching up (Copied). It is a copy,
	//     although it has inherited StartedEmpty.
	//   - The topology records no disk for this node yet (m.Disk is 0), so nothing indicates a
	//     copy.
	//   - The disk started empty. It is a new disk.
	//   - The disk has data, and the topology records another one. It is a copy.
	return e.Copied || (m.Disk != 0 && !e.StartedEmpty)
}

// OnRecordedDisk reports whether the topology records this node's disk.
func (e *Env) OnRecordedDisk() bool {
	m, _ := e.Place.Member(e.Self)
	return m.Disk != 0 && m.Disk == e.Config.Disk
}

// SourceOf identifies a member by its number and its recorded disk, for the change feed.
//
// Each node lists the keys that change in a journal, which the watchers of the feed read. A node
// that streams a partition from the member id does not list the keys that it receives. It writes
// one entry, a marker, which sends the watchers to the journal on the source's disk; see "Moves" in
// package feed.
//
// A stream must call SourceOf when it begins, because the source may get a new disk meanwhile. If
// the marker names the old disk, the watchers find that its journal is gone, and scan the
// partition, which is safe. If it named the new disk, they would read a journal that lacks the
// entries, and would miss those changes.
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

// NotLinearizable returns the error for a conditional write or a counter outside a linearizable
// bucket. Its text ends with advice (Rules.WayOut): which bucket to use, or how to create one.
func (e *Env) NotLinearizable() error {
	rules := *e.Replica.Rules()
	return fmt.Errorf("%w: %s", wire.ErrNotLinearizable, rules.WayOut())
}

// IsReplaced reports whether the member id runs on an outdated disk, one that has data but is not
// the recorded one. Its peers then drop its messages; see Link.IsExcluded. The name describes the
// disk that has been superseded, not its successor: the result is false for a new disk, which
// isFresh indicates. It is also false while the topology records no disk for the member.
//
// If all members were restored from copies, the operator has given up the later writes. In epoch 1,
// that of the bootstrap, no partition has ever moved, so the copies agree on the owners. The result
// is false once this node has heard from them all, and they serve requests. Until then, a silent
// member may have later writes. In a later epoch, a partition may have moved between the times of
// two copies. They must then wait for a forced recovery, which checks for that; see checkDisks in
// package topology.
func (e *Env) IsReplaced(id ring.NodeID, disk uint64, isFresh bool) bool {
	m, _ := e.Place.Member(id)
	areAllCopies := (e.AreAllCopies && e.IsRestored()) || len(e.Place.Members) == 1
	copiesServe := e.Place.Epoch == 1 && areAllCopies
	return !copiesServe && m.Disk != 0 && m.Disk != disk && !isFresh
}

// HasLinearizableBucket reports whether any bucket is linearizable, or is about to be. If none is,
// the cluster has no Paxos record that an acceptor could lack.
func (e *Env) HasLinearizableBucket() bool {
	rules := e.Replica.Rules()
	return slices.ContainsFunc(rules.Buckets(), func(name string) bool {
		r := rules.Rule(name)
		return r.Policy == version.Linearizable || r.Next == version.Linearizable
	})
}

// Level returns the cluster's feature level, which says which formats and features the members may
// use; see ring.Features.
func (e *Env) Level() uint64 { return e.Topology.Level }

// Generation returns the generation of the topology. It is 0 at first, and increases whenever an
// operator forces a recovery because a majority of the topology's voters is lost. Nodes of
// different generations reject each other's messages.
func (e *Env) Generation() uint64 { return e.Topology.Generation }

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

// HasLeft reports whether a partition has moved away from a node that may not have deleted its
// replica yet.
func (e *Env) HasLeft(id ring.NodeID, part ring.Partition) bool {
	move := e.Place.Move(part)
	return move != nil && slices.Contains(move.Left, id)
}

// Pick returns a new slice of the nodes that satisfy the predicate.
func Pick(nodes []ring.NodeID, is func(ring.NodeID) bool) []ring.NodeID {
	return slices.DeleteFunc(slices.Clone(nodes), func(id ring.NodeID) bool { return !is(id) })
}
