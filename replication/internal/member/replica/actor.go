package replica

import (
	"encoding/binary"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/version"
)

// Each incarnation of a node is a new actor, so every restart could add an entry to the vector
// clock of a key. To avoid that, a write continues the entry of an earlier incarnation. Its dot
// then covers all earlier dots of that actor, which is correct only if the node has lost none of
// them: every shutdown since has been clean, and the partition has handed off no object.
//
// The high bits of the sequence number hold the distance between the two incarnations. Dots are
// therefore unique whenever incarnations are, even on a disk that was reverted to a snapshot.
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

// lastIncomplete returns the latest incarnation of which a partition may lack dots. The caller
// holds partition.mu.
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
		// A late write must raise the incarnation, which invalidates the record.
		p.handedOffIn = r.Incarnation()
		p.mu.Unlock()
	}
	return put(r.objects.store, shutdownKey, v)
}

// RestoreActors applies the record of a clean shutdown, if there is a valid one. It must be called
// before any write. A disk ID of 0 is unknown, and could belong to a copy.
func (r *Replica) RestoreActors(start *Startup, disk uint64) {
	// Corruption and salvage, which can lose objects, invalidate the persisted trees.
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
	r.incarnation.lostUpTo.Store(0)
}
