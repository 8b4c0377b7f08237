package frontend

import "kvd/replication/wire"

// PrefersPages reports whether t should store a list or a sorted set in pages (see package
// hashpages) although it would fit in a single value. It is false if the pages have proved too
// large for one commit.
func PrefersPages(t Txn) bool {
	maybe, ok := t.(interface{ PrefersPages() bool })
	return !ok || maybe.PrefersPages() // native transactions do by default
}

// PrefersPages forwards the optional method that the function [PrefersPages] looks for.
func (t *Metered) PrefersPages() bool { return PrefersPages(t.Txn) }

// HasNewFeatures reports whether t may write the formats that version 1.2 lacks, such as the pages
// of a list; see ring.HasNewFeatures.
func HasNewFeatures(t Txn) bool {
	maybe, ok := t.(interface{ HasNewFeatures() bool })
	return ok && maybe.HasNewFeatures()
}

// HasNewFeatures forwards the optional method that the function [HasNewFeatures] looks for.
func (t *Metered) HasNewFeatures() bool { return HasNewFeatures(t.Txn) }

// maxCleanupKeys leaves most of a commit to the writes that a command cannot do without.
const maxCleanupKeys = wire.MaxTxnKeys / 4

// ClaimCleanup reports whether t has room for n deletions that could also be left to the sweeper.
func ClaimCleanup(t Txn, n int) bool {
	m, isMetered := t.(*Metered)
	if !isMetered {
		return n <= maxCleanupKeys
	}
	if m.cleanupKeys+n > maxCleanupKeys {
		return false
	}
	m.cleanupKeys += n
	return true
}
