package executor

import (
	"kvd/replication"
	"kvd/replication/ring"
)

// A sorted set is stored either as a single value or in pages, which are separate keys; see package
// hashpages. A set that fits in a single value could have either form. Pages are preferred, unless
// they would raise the feature level, after which an older release could not read the data, or
// would make the commit too large.

// sortedPages decides whether a transaction stores sorted sets in pages where it has the choice.
type sortedPages struct {
	arePreferred bool
	wereChosen   bool // by the current command
}

// PrefersSortedPages implements the function of the same name in package frontend.
func (t *txn) PrefersSortedPages() bool {
	t.pages.wereChosen = t.pages.arePreferred && t.isAtomic
	return t.pages.wereChosen
}

// needsSingleValues reports whether a command of a cluster should run again without the preference.
// Pages take twice the space of a single value, so they could exceed a commit that it fits in.
func (t *txn) needsSingleValues() bool { return t.pages.wereChosen && !t.fits() }

// hasSortedPages reports whether writing the pages of a sorted set raises no feature level. c is
// nil on a standalone node; see Executor for holdsLevel. The level ring.LRUCaches also introduces
// these pages.
func hasSortedPages(c *replication.Cluster, holdsLevel bool) bool {
	if c == nil {
		return !holdsLevel
	}
	return c.HasFeatureLevel(ring.LRUCaches)
}
