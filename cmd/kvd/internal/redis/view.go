package redis

import "kvd/cmd/kvd/internal/frontend"

// ListReads implements frontend.Batch. A command on several keys runs by itself if it may need a
// snapshot that the list is not, or if the list is too short.
func (b *batch) ListReads(list *frontend.ReadList) (isWhole bool) {
	for b.reads = 0; b.reads < len(b.reqs); b.reads++ {
		r := &b.reqs[b.reads]
		first, last := r.keys.span(r.args)
		suffices := first >= last || list.IsSnapshot || (list.IsOrdered && r.flags&isolated == 0)
		if r.flags&(writes|linearizable|scripted) != 0 || !suffices {
			return false
		}
		if len(list.Keys)+last-first >= list.MaxKeys {
			break
		}
		for i := first; i <= last; i += r.keys.step {
			list.Add(b.call.prefix, r.args[i])
		}
	}
	return true
}

// View implements frontend.Batch.
func (b *batch) View(t frontend.Txn) bool {
	all := b.reqs
	b.reqs = all[:b.reads]
	b.discardReplies()
	err := b.work(t)
	b.reqs = all
	b.call.Txn = nil
	if err != nil || b.done == 0 {
		b.discardReplies()
		b.done = 0
	}
	return b.done > 0
}
