package replica

import (
	"kvd/replication/internal/cas"
	"kvd/replication/ring"
)

// PauseCommits starts or ends the pause in which the checkpoints of a backup are taken; see package
// checkpoint. Once the pause has started, the acceptor accepts no commit record, and no tombstone
// is purged. Leaders resend their requests, so transactions are only delayed.
//
// A commit record is the Paxos record that commits transactions on several keys; see
// commitrecord.go.
func (r *Replica) PauseCommits(isPaused bool) {
	r.acceptor.isPaused.Store(isPaused)
	for part := ring.Partition(0); isPaused && part < ring.Partitions; part++ {
		r.objects.lock(part).mu.Unlock() // waits for Work that has not seen the pause
	}
}

// defers reports whether the acceptor must not respond to m yet. The caller holds the partition's
// lock.
func (a *acceptor) defers(m *cas.Message) bool {
	return m.Kind == cas.Accept && cas.IsCommitKey(m.Key) && a.isPaused.Load()
}
