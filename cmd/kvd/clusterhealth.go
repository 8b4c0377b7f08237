package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/wire"
)

// troubles are what is wrong anywhere in the cluster.
func (v *clusterView) troubles() []trouble {
	if restored := v.restoredTroubles(); restored != nil { // all else follows from it
		return append(restored, v.silentNodes()...)
	}
	return append(v.lastingTroubles(), v.passingTroubles()...)
}

// passingTroubles are usually over within a second or two of a restart or a change of members.
func (v *clusterView) passingTroubles() []trouble {
	return append(v.missedWriteTroubles(), v.voterChangeTroubles()...)
}

// lastingTroubles are all others.
func (v *clusterView) lastingTroubles() []trouble {
	all := slices.Concat(v.quorumTroubles(), v.silentNodes(), v.replicaTroubles())
	for _, m := range v.ring.Members {
		s := v.nodes[m.ID]
		if s == nil {
			continue
		}
		all = append(all, nodeTroubles(string(m.ID), s, v.now)...)
		all = append(all, v.damageTroubles(m.ID)...)
		if s.Cluster != nil {
			all = append(all, v.peerTroubles(s.Cluster)...)
			for _, t := range identityTroubles(s.Cluster) {
				if !slices.ContainsFunc(all, func(o trouble) bool { return o.What == t.What }) {
					all = append(all, t)
				}
			}
		}
	}
	return slices.Concat(all, v.voterTroubles(), v.moveTroubles(), v.clockTroubles(),
		v.zoneTroubles(), backupTroubles(v.nodes), v.probeTroubles())
}

// isUp reports whether a node serves: it says so, or the node that was reached hears it. That one
// takes some seconds to notice an end.
func (v *clusterView) isUp(id replication.NodeID) bool {
	if s := v.nodes[id]; s != nil {
		return !s.Draining
	}
	return slices.ContainsFunc(v.ring.Members, func(m wire.RingMember) bool {
		return m.ID == id && m.State == "alive" && m.Connected
	})
}

func (v *clusterView) takesWrites(id replication.NodeID) bool {
	s := v.nodes[id]
	return v.isUp(id) && (s == nil || s.Engine.State == "healthy")
}

// damageTroubles are damaged tables of a node. Its directory may be emptied only while all others
// that have copies of what it has are sound: a write that was acknowledged may be on one of them
// alone.
func (v *clusterView) damageTroubles(id replication.NodeID) []trouble {
	s := v.nodes[id]
	if s.Engine.Damaged == 0 {
		return nil
	}
	areSound, isOnly := true, false
	for _, owners := range v.ring.Owners {
		readable, holds, known := 0, false, true
		for _, i := range owners {
			other := v.ring.Members[i].ID
			x := v.nodes[other]
			switch isSound := x == nil || x.Engine.Damaged == 0; {
			case other == id:
				holds = true
			case v.isUp(other) && isSound:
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
	bad, do := warning, "keep its data directory until kvd health reports no issue on any "+
		"other node, because it may have the last copy of some keys"
	switch {
	case isOnly:
		bad, do = critical, "keep its data directory, and restore a backup or salvage the "+
			"cluster as described in docs/corruption.md"
	case areSound:
		do = fmt.Sprintf("stop the node, delete everything in its data directory except tls, and "+
			"start it with --id %s and --join; the other replicas then restore its data", id)
	}
	return []trouble{damageTrouble(string(id), s, bad, do)}
}

// silentNodes are members that did not answer.
func (v *clusterView) silentNodes() (all []trouble) {
	for _, m := range v.ring.Members {
		name := string(m.ID)
		switch {
		case v.nodes[m.ID] != nil || v.isGivenUp(m.ID):
		case v.isUp(m.ID):
			all = append(all, v.unaskedNode(&m)...)
		case v.isAwaited(m.ID):
			all = append(all, trouble{warning, name, name + " does not respond", "restart it; " +
				"it may have the last copy of some writes, so remove it only if its disk is lost"})
		default:
			all = append(all, trouble{warning, name, name + " does not respond", fmt.Sprintf(
				"restart it; if it is permanently lost, run kvd node remove %s --dead", name)})
		}
	}
	return all
}

// unaskedNode is a node that others hear, and that could not be asked from here. Who knows the key
// of one node only cannot ask others, and nothing is wrong with these.
func (v *clusterView) unaskedNode(m *wire.RingMember) []trouble {
	err := v.errs[m.ID]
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
		v.ring.Self, harmless(fmt.Sprint(err)))
	return []trouble{{warning, string(m.ID), what, do}}
}

func (v *clusterView) isGivenUp(id replication.NodeID) bool {
	return v.members != nil && slices.ContainsFunc(v.members.Members,
		func(m wire.MemberState) bool { return m.ID == id && m.State == "lost" })
}

// checkNetwork is the advice when running nodes cannot reach each other.
const checkNetwork = "check that the network passes UDP between the nodes in both directions"

// peerTroubles are those that a node has with others.
func (v *clusterView) peerTroubles(r *replication.Ring) (all []trouble) {
	self, unheard := string(r.Self), []string(nil)
	for _, m := range r.Members {
		if m.State == "down" && v.nodes[m.ID] != nil {
			unheard = append(unheard, string(m.ID))
		}
		if m.Hints > replication.HintsMax/2 {
			all = append(all, trouble{warning, self, fmt.Sprintf("%s stores %s hints for %s, and "+
				"the limit is %s", self, grouped(int64(m.Hints)), m.ID,
				grouped(replication.HintsMax)), fmt.Sprintf("restart or replace %s", m.ID)})
		}
	}
	if len(unheard) > 0 {
		all = append(all, trouble{warning, self, fmt.Sprintf("%s cannot reach %s, although these "+
			"nodes are running", self, strings.Join(unheard, ", ")), checkNetwork})
	}
	return all
}
