package status

import (
	"fmt"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// FeatureLevel says to which released versions the feature level of a cluster allows a downgrade.
type FeatureLevel struct {
	Level uint64 `json:"level"`
	// MaxLevel is the level above which --max-feature-level keeps it from rising, or nil.
	MaxLevel *uint64 `json:"max_level,omitempty"`
	// OldestVersion is the oldest release that can be a member, or empty if there is none.
	OldestVersion string `json:"oldest_version"`
}

func featureLevelOf(r *wire.Ring) *FeatureLevel {
	f := &FeatureLevel{Level: r.Level, MaxLevel: r.MaxLevel, OldestVersion: "9e9e5509"}
	switch {
	case r.Level == 0 && r.Epoch == 1: // that release supports no membership changes
		f.OldestVersion = "b97497d"
	case r.Level <= ring.Linearizable:
		f.OldestVersion = "ac710e0"
	case r.Level > ring.Transactions:
		f.OldestVersion = ""
	}
	return f
}

func (f *FeatureLevel) String() string {
	text := fmt.Sprintf("feature level %d: a downgrade is possible to version %s, but not to an "+
		"older one", f.Level, f.OldestVersion)
	if f.OldestVersion == "" {
		text = fmt.Sprintf("feature level %d: a downgrade is not possible to any released version",
			f.Level)
	}
	if f.Level <= ring.Linearizable { // those versions cannot read ingested SSTables
		text += "; nodes may first need the steps in docs/upgrades.md#downgrading"
	}
	switch {
	case f.MaxLevel != nil:
		return fmt.Sprintf("%s; the level is held at %d", text, max(*f.MaxLevel, f.Level))
	case f.Level < ring.Features:
		return text + "; the level may rise unless you set --max-feature-level"
	}
	return text
}
