package replica

import (
	"sync"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
)

// Inspector exposes the internal state of a Replica to the cluster simulator and to the tests of
// other packages. Production code must not use it.
type Inspector struct{ r *Replica }

// Inspect returns the Inspector of r.
func Inspect(r *Replica) Inspector { return Inspector{r} }

// SetStore replaces the store, and sets whether it has remote SSTables.
func (i Inspector) SetStore(s Store, hasRemoteTables bool) {
	i.r.objects.store = s
	i.r.objects.hasRemote = hasRemoteTables
	i.r.voter.store = s
	i.r.incarnation.store = s
}

// PartitionLock returns the mutex that serializes the writes of a partition.
func (i Inspector) PartitionLock(part ring.Partition) *sync.Mutex {
	return &i.r.objects.parts[part].mu
}

// LastDotSeq returns the sequence number of the last dot assigned in a partition.
func (i Inspector) LastDotSeq(part ring.Partition) uint64 { return i.r.objects.parts[part].seq }

// DroppedEpoch returns the partition epoch in which the node deleted a partition that moved away.
func (i Inspector) DroppedEpoch(part ring.Partition) uint64 {
	return i.r.objects.parts[part].dropped
}

// MarkHandedOff acts as if an object of the partition had been deleted after hinted handoff. The
// next write to the partition then raises the incarnation; see writer.update.
func (i Inspector) MarkHandedOff(part ring.Partition) {
	i.r.objects.parts[part].handedOffIn = i.r.Incarnation()
}

// Retains reports whether the node keeps a partition's objects even if they have no hints.
func (i Inspector) Retains(part ring.Partition) bool { return i.r.objects.retains(part) }

// CollectsTombstones reports whether the node maintains the tombstone index of a partition.
func (i Inspector) CollectsTombstones(part ring.Partition) bool {
	return i.r.objects.collectsTombstones(part)
}

// FirstIncarnation returns the incarnation with which the replica was opened.
func (i Inspector) FirstIncarnation() uint32 { return i.r.incarnation.first }

// RaiseIncarnation durably raises the incarnation to n.
func (i Inspector) RaiseIncarnation(n uint32) error { return i.r.incarnation.raise(n) }

// TreesSince returns the incarnation since which Merkle trees have been persisted.
func (i Inspector) TreesSince() uint32 { return i.r.trees.since }

// BuildTree builds the Merkle tree of a partition, if it has none.
func (i Inspector) BuildTree(part ring.Partition) error { return i.r.buildTree(new(Work), part) }

// Promise returns the state of a partition's Paxos acceptor.
func (i Inspector) Promise(part ring.Partition) cas.AcceptorState {
	return i.r.acceptor.parts[part].promise
}

// SetPromise replaces the in-memory state of a partition's Paxos acceptor.
func (i Inspector) SetPromise(part ring.Partition, p cas.AcceptorState) {
	i.r.acceptor.parts[part].set(p)
}
