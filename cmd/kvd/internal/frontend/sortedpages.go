package frontend

import "kvd/replication"

// PrefersSortedPages reports whether t should store a sorted set in pages although it would fit in
// a single value. It should not if that would raise the feature level of a cluster or exceed the
// held level of a standalone node, or if the pages have proved too large for one commit.
func PrefersSortedPages(t Txn) bool {
	maybe, ok := t.(interface{ PrefersSortedPages() bool })
	return !ok || maybe.PrefersSortedPages() // native transactions do by default
}

// PrefersSortedPages implements the function of the same name.
func (t *Metered) PrefersSortedPages() bool { return PrefersSortedPages(t.Txn) }

// HeldTxn is a native transaction of a node that holds its feature level below sorted pages.
type HeldTxn struct{ *replication.Txn }

// PrefersSortedPages implements the function of the same name.
func (HeldTxn) PrefersSortedPages() bool { return false }
