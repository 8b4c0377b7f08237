package frontend

// PrefersSortedPages reports whether t should store a sorted set in pages although it would fit in
// a single value. It should not if that would raise the feature level of a cluster, or if the pages
// have proved too large for one commit.
func PrefersSortedPages(t Txn) bool {
	maybe, ok := t.(interface{ PrefersSortedPages() bool })
	return !ok || maybe.PrefersSortedPages() // the transactions of a standalone node always do
}

// PrefersSortedPages implements the function of the same name.
func (t *Metered) PrefersSortedPages() bool { return PrefersSortedPages(t.Txn) }
