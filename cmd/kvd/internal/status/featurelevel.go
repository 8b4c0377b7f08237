package status

import (
	"fmt"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Two things limit a downgrade. The feature level of a cluster determines the features that every
// member must support, and it rises when a newer feature is first used. The storage format of each
// member determines which releases can open its database. This file compares both with the released
// versions, so that "kvd health" can say how far back the operator can go.

// release describes what a released version can open.
type release struct {
	number, commit  string
	level           uint64 // the highest feature level
	format          int    // the highest lsm.Metrics.Format
	hasFixedMembers bool   // it supports no membership changes
}

// releases lists the released versions, oldest first.
var releases = []release{
	{number: "0.1", commit: "b97497d", format: 1, hasFixedMembers: true},
	{number: "0.2", commit: "ac710e0", level: ring.Linearizable, format: 4},
	{number: "0.3", commit: "9e9e5509", level: ring.Transactions, format: 5},
	{number: "0.4", commit: "06f193e9", level: ring.Caches, format: 8},
	{number: "0.5", commit: "4d3ed20f", level: ring.LRUCaches, format: 8},
	{number: "0.6", commit: "e98ea9ba", level: ring.LRUCaches, format: 8},
	{number: "0.7", commit: "265d8651", level: ring.LRUCaches, format: 8},
	{number: "1.0", commit: "1ced050a", level: ring.LRUCaches, format: 8},
	{number: "1.1", commit: "9bbacc68", level: ring.LRUCaches, format: 8},
	{number: "1.2", commit: "ce1f630b", level: ring.LRUCaches, format: 8},
}

// oldestRelease returns the oldest release that supports a topology and a storage format, or the
// zero value if there is none.
func oldestRelease(r *wire.Ring, format int) release {
	i := slices.IndexFunc(releases, func(x release) bool {
		// An epoch of 1 means that the placement has not changed since the cluster was created.
		supportsMembership := r.Epoch == 1 || !x.hasFixedMembers
		return r.Level <= x.level && format <= x.format && supportsMembership
	})
	if i < 0 {
		return release{}
	}
	return releases[i]
}

// FeatureLevel says to which released versions the feature level of a cluster and the storage
// formats of its members allow a downgrade.
type FeatureLevel struct {
	Level uint64 `json:"level"`
	// MaxLevel is the level above which --max-feature-level keeps it from rising, or nil.
	MaxLevel *uint64 `json:"max_level,omitempty"`
	// OldestVersion is the commit of the oldest release that supports the level and all reported
	// formats, or empty if there is none. Existing programs compare this field with commits, so it
	// must not be changed to a version number.
	OldestVersion string `json:"oldest_version"`
	// NewerFormat lists the members whose format excludes a release that the level allows.
	NewerFormat []ring.NodeID `json:"newer_format,omitempty"`
	// UnknownFormat lists the members that did not respond, or whose version reports no format.
	UnknownFormat []ring.NodeID `json:"unknown_format,omitempty"`
	// IsRelevant means that the cluster shows signs of an upgrade; see [Cluster.showsUpgrade].
	IsRelevant bool `json:"-"`

	oldest        string // the version number of OldestVersion
	oldestByLevel string // the same, once the members in NewerFormat are converted
}

func (v *Cluster) featureLevel() *FeatureLevel {
	// Every release supports the format 0, so this considers only the topology.
	byLevel := oldestRelease(v.Ring, 0)
	f := &FeatureLevel{Level: v.Ring.Level, MaxLevel: v.Ring.MaxLevel,
		IsRelevant: v.showsUpgrade(), oldestByLevel: byLevel.number}
	if byLevel.number == "" {
		return f
	}

	newest := 0
	for _, m := range v.Ring.Members {
		switch s := v.Nodes[m.ID]; {
		case v.isDeclaredDead(m.ID): // it will not run again, so its format does not matter
		case s == nil || s.Engine.Format == 0:
			f.UnknownFormat = append(f.UnknownFormat, m.ID)
		case s.Engine.Format > byLevel.format:
			f.NewerFormat = append(f.NewerFormat, m.ID)
			newest = max(newest, s.Engine.Format)
		}
	}

	oldest := oldestRelease(v.Ring, newest)
	f.OldestVersion = oldest.commit
	f.oldest = oldest.number
	return f
}

// showsUpgrade reports whether the operator may be considering a downgrade. A cluster does not
// record the version that created it, so this goes by three signs: its members run different
// versions, its feature level is held, or that level is below the one at which new clusters start.
func (v *Cluster) showsUpgrade() bool {
	versions := map[string]bool{}
	for _, s := range v.Nodes {
		versions[s.Version] = true
	}
	return len(versions) > 1 || v.Ring.MaxLevel != nil || v.Ring.Level < ring.Transactions
}

func (f *FeatureLevel) String() string {
	const steps = "the steps in docs/upgrades.md#downgrading"
	text := fmt.Sprintf("feature level %d: %s", f.Level, f.verdict())
	switch {
	case len(f.NewerFormat) > 0:
		text += fmt.Sprintf("; for version %s, first convert the storage format of %s with %s",
			f.oldestByLevel, joinNodes(f.NewerFormat), steps)
		// The versions that support at most the level Linearizable also reject some settings.
	case len(f.UnknownFormat) > 0 || f.Level <= ring.Linearizable:
		text += "; nodes may first need " + steps
	}

	switch {
	case f.MaxLevel != nil:
		return fmt.Sprintf("%s; the level is held at %d", text, max(*f.MaxLevel, f.Level))
	case f.Level < ring.Features: // the highest level that this version supports
		return text + "; the level may rise unless you set --max-feature-level"
	}
	return text
}

// verdict promises a downgrade only if every member has reported its format.
func (f *FeatureLevel) verdict() string {
	switch {
	case f.OldestVersion == "":
		return "a downgrade is not possible to any released version"
	case len(f.UnknownFormat) > 0:
		return fmt.Sprintf("a downgrade to version %s depends on the unknown storage format of %s",
			f.oldest, joinNodes(f.UnknownFormat))
	}
	return fmt.Sprintf("a downgrade is possible to version %s, but not to an older one", f.oldest)
}
