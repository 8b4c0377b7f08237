package core

import (
	"slices"

	"kvd/replication/internal/dynamo/quorum"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/member/env"
	"kvd/replication/version"
)

// modes lists the replication modes (see env.Mode) that take precedence over the quorum mode.
var modes = modeList{
	linear.Spec,
}

// allModes returns the modes of a node. Tests can put further ones first.
func allModes(first modeList) modeList { return slices.Concat(first, modes, modeList{quorum.Spec}) }

// modeList is in order of precedence. The last mode serves scans, and the keys that no other mode
// serves.
type modeList []env.ModeSpec

// indexOf returns the position of the mode that serves a key, whose bucket has the policy p.
func (l modeList) indexOf(key []byte, p version.Policy) int {
	last := len(l) - 1
	for i := range last {
		if l[i].Serves(key, p) {
			return i
		}
	}
	return last
}

// HasInlineReads reports whether one replica may serve a read of a key without the core. It is safe
// for concurrent use.
func (c *Core) HasInlineReads(key []byte, p version.Policy) bool {
	return c.modes[c.modes.indexOf(key, p)].HasInlineReads
}
