package executor

import (
	"kvd/replication"
	"kvd/replication/ring"
)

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

// hasSortedPages reports whether writing the pages of a sorted set raises no feature level.
func hasSortedPages(c *replication.Cluster, holdsLevel bool) bool {
	if c == nil {
		return !holdsLevel
	}
	return c.HasFeatureLevel(ring.LRUCaches)
}
