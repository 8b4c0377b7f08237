package frontend

import "kvd/replication"

// PrefersSortedPages reports whether t should store a sorted set in pages (see package hashpages)
// although it would fit in a single value. Older releases cannot read such pages, so writing them
// raises the feature level. The result is therefore false if a cluster has not reached that level,
// or if a standalone node is held below it (--max-feature-level). It is also false if the pages
// have proved too large for one commit.
func PrefersSortedPages(t Txn) bool {
	maybe, ok := t.(interface{ PrefersSortedPages() bool })
	return !ok || maybe.PrefersSortedPages() // native transactions do by default
}

// PrefersSortedPages forwards the optional method that the function [PrefersSortedPages] looks for.
func (t *Metered) PrefersSortedPages() bool { return PrefersSortedPages(t.Txn) }

// HeldTxn is a native transaction of a node that holds its feature level below sorted pages.
type HeldTxn struct{ *replication.Txn }

// PrefersSortedPages returns false, because pages would exceed the held feature level.
func (HeldTxn) PrefersSortedPages() bool { return false }
