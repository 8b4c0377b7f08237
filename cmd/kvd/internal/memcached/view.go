package memcached

import (
	"slices"

	"kvd/cmd/kvd/internal/frontend"
)

// ListReads implements frontend.Batch.
func (b *batch) ListReads(list *frontend.ReadList) (isWhole bool) {
	for b.reads = 0; b.reads < len(b.reqs); {
		q := &b.reqs[b.reads]
		if q.writes() {
			return false
		}
		b.reads++
		for _, key := range q.keys {
			if !list.Add(b.server.prefix, key) {
				return true
			}
		}
	}
	return true
}

// View implements frontend.Batch.
func (b *batch) View(t frontend.Txn) bool {
	all := b.reqs
	b.reqs = all[:b.reads]
	b.work(t)
	b.reqs = all
	b.txn.Txn = nil
	if i := slices.IndexFunc(b.results, func(r result) bool { return r.err != nil }); i >= 0 {
		b.results = slices.Delete(b.results, i, len(b.results))
	}
	b.format()
	return len(b.results) > 0
}
