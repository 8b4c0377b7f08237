package replica

import (
	"encoding/binary"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/version"
)

// A write is identified by a dot, which is an actor and a sequence number, and the vector clock of
// a key has an entry for each actor that has written it. Each incarnation of a node is a new actor,
// so every restart could add an entry. To avoid that, a write continues the entry of an earlier
// incarnation. Its dot then covers all earlier dots of that actor, which is correct only if the
// node has lost none of them. That requires that every shutdown since has been clean, and that the
// node has not deleted an object of the partition after handing it off to other nodes.
//
// The high bits of the sequence number hold the distance between the two incarnations. For example,
// write 7 of incarnation 12 continues the actor of incarnation 10 with the sequence number 2<<32 +
// 7. Dots are therefore unique whenever incarnations are, even on a disk that was reverted to a
// snapshot.
//
// A clean shutdown stores this record, in big endian. It is valid only for the start that directly
// follows the incarnation, and only on the same disk:
//
//	'm' 'w'   incarnation u32 | disk u64 | for each partition, incarnation.lastIncomplete u32
var shutdownKey = []byte{MetaPrefix, 'w'}

const (
	shutdownHeadBytes = 4 + 8
	counterBits       = 32 // the low bits of a sequence number, which count the writes
)

// lastIncomplete returns the latest incarnation of which a partition may lack dots. Only the actors
// of later incarnations may be continued. The caller holds partition.mu.
func (in *incarnation) lastIncomplete(p *partition) uint32 {
	if p.seq>>(counterBits-1) != 0 { // the counter may reach the range of a later incarnation
		return in.current.Load()
	}
	return max(in.lostUpTo.Load(), p.handedOffIn)
}

// nextDot returns the dot for a write to a key with the given clock. counter numbers the writes to
// the partition since the start. The caller holds partition.mu.
func (wr *writer) nextDot(p *partition, clock version.Clock, counter uint64) version.Dot {
	node := wr.objects.self.Number()
	current := wr.incarnation.current.Load()
	for _, d := range slices.Backward(clock) {
		n := d.Actor.Incarnation()
		isOwnActor := d.Actor.Node() == node && n <= current
		if isOwnActor && n > wr.incarnation.lastIncomplete(p) {
			return version.Dot{Actor: d.Actor, Seq: uint64(current-n)<<counterBits + counter}
		}
	}
	return version.Dot{Actor: version.MakeActor(node, current), Seq: counter}
}

// RecordShutdown lets the next incarnation continue the actors of this one. Background work must
// have ended. The record needs no sync, because it cannot become durable before earlier writes.
func (r *Replica) RecordShutdown(disk uint64) error {
	if err := r.StallError(); err != nil {
		return err
	}
	v := binary.BigEndian.AppendUint32(nil, r.Incarnation())
	v = binary.BigEndian.AppendUint64(v, disk)
	for part := range ring.Partition(ring.Partitions) {
		p := r.objects.lock(part)
		v = binary.BigEndian.AppendUint32(v, r.incarnation.lastIncomplete(p))
		// A write after this point would be missing from the record. This assignment makes such a
		// write raise the incarnation (see writer.update), which invalidates the record.
		p.handedOffIn = r.Incarnation()
		p.mu.Unlock()
	}
	return put(r.objects.store, shutdownKey, v)
}

// RestoreActors applies the record of a clean shutdown, if there is a valid one. It must be called
// before any write. A disk ID of 0 is unknown, and could belong to a copy.
func (r *Replica) RestoreActors(start *Startup, disk uint64) {
	// Corruption and salvage can lose objects, and thus dots. Both also invalidate the persisted
	// Merkle trees, so the record is ignored if there are none.
	if disk == 0 || start.Fresh || len(start.Trees) == 0 {
		return
	}
	v, err := r.objects.store.Get(nil, shutdownKey)
	if err != nil || len(v) != shutdownHeadBytes+4*ring.Partitions ||
		binary.BigEndian.Uint32(v) != start.previous || binary.BigEndian.Uint64(v[4:]) != disk {
		return // a new actor is always correct
	}
	for part := range r.objects.parts {
		r.objects.parts[part].handedOffIn = binary.BigEndian.Uint32(v[shutdownHeadBytes+4*part:])
	}
	// Open has assumed that all earlier incarnations lost writes. The record's limits replace that.
	r.incarnation.lostUpTo.Store(0)
}
