package replica

import (
	"kvd/replication/ring"
	"kvd/replication/version"
)

// The methods in this file access the in-memory state of a Replica. None of them waits for disk
// I/O, so the event loop may call them while other goroutines execute Work.

// Store returns the store that holds the replica's data.
func (r *Replica) Store() Store { return r.objects.store }

// HasRemoteTables reports whether some objects may be in an object store or in a backup that is
// being restored.
func (r *Replica) HasRemoteTables() bool { return r.objects.hasRemote }

// Placement returns the current assignment of partitions to nodes.
func (r *Replica) Placement() *ring.Placement { return r.objects.placement.Load() }

// SetPlacement replaces the placement. Work for the previous placement is rejected only after
// ApplyTopology has raised the fences of the affected partitions. A fence is the lowest
// partition epoch (Work.Epoch) that a partition accepts.
func (r *Replica) SetPlacement(p *ring.Placement) { r.objects.placement.Store(p) }

// Rules returns the current bucket rules. The caller must not modify them.
func (r *Replica) Rules() *ring.Rules { return r.objects.rules.Load() }

// SetRules replaces the bucket rules.
func (r *Replica) SetRules(rules ring.Rules) { r.objects.rules.Store(&rules) }

// Policy returns the conflict resolution policy of the key's bucket.
func (r *Replica) Policy(key []byte) version.Policy { return r.objects.policy(key) }

// IsCatchingUp returns the value of the last SetCatchingUp.
func (r *Replica) IsCatchingUp() bool { return r.catchingUp.Load() }

// SetCatchingUp records whether any partition is still catching up. Such a partition lacks data
// after a start with an empty disk, so its reads do not count toward a quorum. The flag is for
// readers that bypass the event loop; Replica does not use it.
func (r *Replica) SetCatchingUp(catchingUp bool) { r.catchingUp.Store(catchingUp) }

// Incarnation returns the node's current incarnation, which is durable.
func (r *Replica) Incarnation() uint32 { return r.incarnation.current.Load() }

// KnownIncarnations returns the latest incarnation of each other node that has written an object
// stored here, by node number. The caller must not modify the map.
func (r *Replica) KnownIncarnations() map[uint32]uint32 { return *r.writer.peers.known.Load() }

// ObjectsWritten returns the number of object writes since the replica was opened.
func (r *Replica) ObjectsWritten() uint64 { return r.LiveWrites() + r.objects.streamed.Load() }

// Hints returns the counts of the pending hints.
func (r *Replica) Hints() *HintCounts { return &r.hints.counts }

// LastChange returns the wall clock time of a partition's last change, in Unix milliseconds.
func (r *Replica) LastChange(part ring.Partition) int64 {
	s := &r.trees.parts[part]
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changedAt
}

// FencedRoot returns the Merkle root that a partition had when its replicas last changed.
func (r *Replica) FencedRoot(part ring.Partition) uint64 {
	return r.objects.parts[part].fencedRoot.Load()
}

// ExpectReindex records that ReindexTombstones will rebuild the tombstone index of a partition.
// Until that work succeeds, the partition's Merkle tree is not persisted.
func (r *Replica) ExpectReindex(part ring.Partition) { r.trees.parts[part].pendingReindexes.Add(1) }

// CanVote reports whether this node's Paxos acceptor for a partition has complete state.
func (r *Replica) CanVote(part ring.Partition) bool { return r.acceptor.parts[part].canVote.Load() }

// PromisedTo returns the leader to which the acceptor has promised the round that PromisedRound
// returns, or a later round; see cas.AcceptorState.Leader.
func (r *Replica) PromisedTo(part ring.Partition) version.Actor {
	return version.Actor(r.acceptor.parts[part].leader.Load())
}

// PurgeGeneration returns the purge generation of a partition's acceptor, which increases whenever
// it purges tombstones; see cas.AcceptorState.Gen.
func (r *Replica) PurgeGeneration(part ring.Partition) uint64 {
	return r.acceptor.parts[part].gen.Load()
}

// PromisedRound returns the highest Paxos round that this node has promised for a partition.
func (r *Replica) PromisedRound(part ring.Partition) uint64 {
	return r.acceptor.parts[part].promised.Load()
}

// MarkResponseDurable records that the promise and the purge generation in the response to a
// WorkPaxos have been synced.
func (r *Replica) MarkResponseDurable(w *Work) {
	response := &w.Question.Response
	r.acceptor.parts[w.Part].markDurable(response.Last, response.Gen)
}

// InitGeneration sets the generation of the stored topology. It must be called before any Work.
// A forced recovery starts a new generation; see voter.go. It is unrelated to the purge generation.
func (r *Replica) InitGeneration(generation uint64) { r.voter.generation = generation }

// RecoveryFence returns the lowest topology generation that this node may accept, or 0 if no forced
// recovery is in progress.
func (r *Replica) RecoveryFence() uint64 { return r.voter.recoveryFence.Load() }

// SetRecoveryFence sets the recovery fence in memory. StoreRecoveryFence persists it.
func (r *Replica) SetRecoveryFence(generation uint64) { r.voter.recoveryFence.Store(generation) }

// Finish must be called when w has become durable or has failed. If w wrote a multi-key batch, the
// objects of that batch may then be sent to other nodes.
func (r *Replica) Finish(w *Work) {
	if w.unsynced {
		w.unsynced = false
		r.writer.unsynced.add(w, -1)
	}
}
