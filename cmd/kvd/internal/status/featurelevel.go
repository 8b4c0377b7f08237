package status

import (
	"fmt"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// FeatureLevel describes the feature level of a cluster, and what keeps it from rising.
type FeatureLevel struct {
	Level uint64 `json:"level"`
	// MaxLevel is the level at which --max-feature-level holds it, or nil.
	MaxLevel *uint64 `json:"max_level,omitempty"`
	// OldestVersion is the commit of the release to which a downgrade is possible, or empty.
	OldestVersion string `json:"oldest_version"`
	// WaitsFor lists the members that run version 1.2, or whose version is unknown because they are
	// not connected.
	WaitsFor []ring.NodeID `json:"waits_for,omitempty"`
	// HeldBy lists the members that run with --max-feature-level.
	HeldBy []ring.NodeID `json:"held_by,omitempty"`
}

// lastRelease is the commit of version 1.2.
const lastRelease = "ce1f630b"

func (v *Cluster) featureLevel() *FeatureLevel {
	f := &FeatureLevel{Level: v.Ring.Level}
	if ring.HasNewFeatures(f.Level) {
		return f
	}

	f.OldestVersion = lastRelease
	for _, m := range v.Ring.Members {
		switch m = v.selfDescription(m); {
		case v.isDeclaredDead(m.ID): // it will not run again
		case m.HoldsLevel:
			f.HeldBy = append(f.HeldBy, m.ID)
			f.MaxLevel = new(m.Level)
		case m.Level < ring.Features:
			f.WaitsFor = append(f.WaitsFor, m.ID)
		}
	}
	return f
}

// selfDescription returns the entry of a member in its own ring, or m if it has not responded. The
// node that was reached may run version 1.2, which does not tell the levels of the others.
func (v *Cluster) selfDescription(m wire.RingMember) wire.RingMember {
	if s := v.Nodes[m.ID]; s != nil && s.Cluster != nil {
		isSelf := func(own wire.RingMember) bool { return own.ID == m.ID }
		if i := slices.IndexFunc(s.Cluster.Members, isSelf); i >= 0 {
			return s.Cluster.Members[i]
		}
	}
	return m
}

// notices says what keeps the level from rising. That is no issue, because scripts wait for a
// healthy cluster between the steps of a rolling upgrade.
func (f *FeatureLevel) notices() (all []Notice) {
	if len(f.WaitsFor) > 0 {
		all = append(all, Notice{
			What: fmt.Sprintf("the feature level is %d, and its rise to %d waits for %s", f.Level,
				ring.Features, joinNodes(f.WaitsFor)),
			Do: "upgrade the members that run version 1.2, and start those that are down"})
	}
	if len(f.HeldBy) > 0 {
		all = append(all, Notice{
			What: fmt.Sprintf("the feature level is held at %d by %s", *f.MaxLevel,
				joinNodes(f.HeldBy)),
			Do: "once you no longer need to downgrade, restart without --max-feature-level"})
	}
	return all
}
