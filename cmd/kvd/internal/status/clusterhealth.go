package status

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/display"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/wire"
)

// Issues are what is wrong anywhere in the cluster.
func (v *Cluster) Issues() []Issue {
	if restored := v.restoredIssues(); restored != nil { // all else follows from it
		return append(restored, v.silentNodes()...)
	}
	return append(v.lastingIssues(), v.passingIssues()...)
}

// passingIssues are usually over within a second or two of a restart or a change of members.
func (v *Cluster) passingIssues() []Issue {
	return append(v.MissedWriteIssues(), v.voterChangeIssues()...)
}

// lastingIssues are all others.
func (v *Cluster) lastingIssues() []Issue {
	all := slices.Concat(v.quorumIssues(), v.silentNodes(), v.ReplicaIssues())
	for _, m := range v.Ring.Members {
		s := v.Nodes[m.ID]
		if s == nil {
			continue
		}
		all = append(all, NodeIssues(string(m.ID), s, v.Now)...)
		all = append(all, v.corruptionIssues(m.ID)...)
		if s.Cluster != nil {
			all = append(all, v.peerIssues(s.Cluster)...)
			for _, t := range IdentityIssues(s.Cluster) {
				if !slices.ContainsFunc(all, func(o Issue) bool { return o.What == t.What }) {
					all = append(all, t)
				}
			}
		}
	}
	return slices.Concat(all, v.voterIssues(), v.moveIssues(), v.ClockIssues(),
		v.zoneIssues(), BackupIssues(v.Nodes), v.probeIssues())
}

// IsUp reports whether a node serves: it says so, or the node that was reached hears it. That one
// takes some seconds to notice an end.
func (v *Cluster) IsUp(id replication.NodeID) bool {
	if s := v.Nodes[id]; s != nil {
		return !s.Draining
	}
	return slices.ContainsFunc(v.Ring.Members, func(m wire.RingMember) bool {
		return m.ID == id && m.State == "alive" && m.Connected
	})
}

func (v *Cluster) takesWrites(id replication.NodeID) bool {
	s := v.Nodes[id]
	return v.IsUp(id) && (s == nil || s.Engine.State == "healthy")
}

// corruptionIssues are damaged tables of a node. Its directory may be emptied only while all others
// that have copies of what it has are sound: a write that was acknowledged may be on one of them
// alone.
func (v *Cluster) corruptionIssues(id replication.NodeID) []Issue {
	s := v.Nodes[id]
	if s.Engine.Damaged == 0 {
		return nil
	}
	areSound, isOnly := true, false
	for _, owners := range v.Ring.Owners {
		readable, holds, known := 0, false, true
		for _, i := range owners {
			other := v.Ring.Members[i].ID
			x := v.Nodes[other]
			switch isSound := x == nil || x.Engine.Damaged == 0; {
			case other == id:
				holds = true
			case v.IsUp(other) && isSound:
				readable++
				known = known && x != nil && x.Cluster != nil // it was asked itself
			default:
				known = false
			}
		}
		if holds {
			areSound, isOnly = areSound && known, isOnly || readable == 0
		}
	}
	bad, do := Warning, "keep its data directory until kvd health reports no issue on any "+
		"other node, because it may have the last copy of some keys"
	switch {
	case isOnly:
		bad, do = Critical, "keep its data directory, and restore a backup or salvage the "+
			"cluster as described in docs/corruption.md"
	case areSound:
		do = fmt.Sprintf("stop the node, delete everything in its data directory except tls, and "+
			"start it with --id %s and --join; the other replicas then restore its data", id)
	}
	return []Issue{CorruptionIssue(string(id), s, bad, do)}
}

// silentNodes are members that did not answer.
func (v *Cluster) silentNodes() (all []Issue) {
	for _, m := range v.Ring.Members {
		name := string(m.ID)
		switch {
		case v.Nodes[m.ID] != nil || v.isGivenUp(m.ID):
		case v.IsUp(m.ID):
			all = append(all, v.unaskedNode(&m)...)
		case v.isAwaited(m.ID):
			all = append(all, Issue{Warning, name, name + " does not respond", "restart it; " +
				"it may have the last copy of some writes, so remove it only if its disk is lost"})
		default:
			all = append(all, Issue{Warning, name, name + " does not respond", fmt.Sprintf(
				"restart it; if it is permanently lost, run kvd node remove %s --dead", name)})
		}
	}
	return all
}

// unaskedNode is a node that others hear, and that could not be asked from here. Who knows the key
// of one node only cannot ask others, and nothing is wrong with these.
func (v *Cluster) unaskedNode(m *wire.RingMember) []Issue {
	err := v.Errs[m.ID]
	_, isOther := errors.AsType[*netquic.PinMismatchError](err)
	_, isUnknown := errors.AsType[*netquic.UnknownServerError](err)
	if isOther || isUnknown {
		return nil
	}
	do := "check that this machine can reach it at " + m.Addr
	if _, ok := errors.AsType[*netquic.CertError](err); ok {
		do = "issue a valid certificate with kvd cert node " + string(m.ID)
	}
	what := fmt.Sprintf("%s could not be queried, although %s reports it as alive (%s)", m.ID,
		v.Ring.Self, display.Escape(fmt.Sprint(err)))
	return []Issue{{Warning, string(m.ID), what, do}}
}

func (v *Cluster) isGivenUp(id replication.NodeID) bool {
	return v.Members != nil && slices.ContainsFunc(v.Members.Members,
		func(m wire.MemberState) bool { return m.ID == id && m.State == "lost" })
}

// checkNetwork is the advice when running nodes cannot reach each other.
const checkNetwork = "check that the network passes UDP between the nodes in both directions"

// peerIssues are those that a node has with others.
func (v *Cluster) peerIssues(r *replication.Ring) (all []Issue) {
	self, unheard := string(r.Self), []string(nil)
	for _, m := range r.Members {
		if m.State == "down" && v.Nodes[m.ID] != nil {
			unheard = append(unheard, string(m.ID))
		}
		if m.Hints > replication.HintsMax/2 {
			all = append(all, Issue{Warning, self, fmt.Sprintf("%s stores %s hints for %s, and "+
				"the limit is %s", self, display.Count(int64(m.Hints)), m.ID,
				display.Count(replication.HintsMax)), fmt.Sprintf("restart or replace %s", m.ID)})
		}
	}
	if len(unheard) > 0 {
		all = append(all, Issue{Warning, self, fmt.Sprintf("%s cannot reach %s, although these "+
			"nodes are running", self, strings.Join(unheard, ", ")), checkNetwork})
	}
	return all
}
