package linear

import "kvd/replication/ring"

// CompleteCommit proposes the commit record of a partition again, if this node should lead it. A
// scan that depends on the outcome cannot wait for watchCommits.
func (lm *Mode) CompleteCommit(part ring.Partition) {
	e := lm.env
	if e.Level() < ring.LRUCaches || lm.leaderOf(part) != e.Self {
		return
	}
	l := lm.leaderOpOf(part)
	l.leader.NotePromise(e.Replica.PromisedRound(part))
	l.leader.CompleteCommit(e.Clocks.ExpiryTime())
	l.advance(e)
}
