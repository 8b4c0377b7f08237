package cluster

import (
	"encoding/binary"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A copy of a node (a restored backup, a checkpoint, a cloned volume) has the name and the
// certificate of the original, and must not be able to affect the original's cluster. Each node
// therefore states which disk it runs on when it connects, and the receiver decides before the
// connection delivers a message or displaces the original's connection. To the membership protocol
// a rejected node is indistinguishable from an unreachable one.
//
// This file holds the decision; admission.go connects it to the transport. It uses two terms:
//
//   - A disk is a data directory, identified by its disk number. The topology records one for each
//     member, which is that member's recorded disk.
//   - The generation of a topology increases with each forced recovery, by which an operator
//     restarts a cluster that has lost a majority of its voters; see ring.Topology. Within a
//     generation, the version of the topology increases with each change.

// peerClaim is what a node states about itself when it connects to a peer:
//
//	flags u8 (1: fresh, 2: restored) | cluster u64 | disk u64 | generation u64 | version u64
//
// With the flag 4, it continues with the backup from which the node was restored:
//
//	moment u64 | parts u8
//
// With the flag 8, it then has since as a u64.
//
// With the flag 16, the sender's sightings of the receiver follow; see topology.Histories:
//
//	n u8 | n × (disk u64 | position u64)
//
// Numbers are little endian. Unknown flags and trailing bytes are ignored.
type peerClaim struct {
	cluster, disk       uint64
	generation, version uint64 // of the sender's topology
	since               uint64 // the first start on the disk, or 0; see enrollment
	fresh               bool   // the disk started empty, and the topology may not record it yet
	restored            bool   // the sender knows that its data was copied from another disk
	backup              env.Backup
	sightings           []replica.Sighting // without their Node
}

const (
	claimFresh     = 1 << 0
	claimRestored  = 1 << 1
	claimBackup    = 1 << 2
	claimSince     = 1 << 3
	claimSightings = 1 << 4
)

func (p peerClaim) encode() []byte {
	b := []byte{0}
	if p.fresh {
		b[0] |= claimFresh
	}
	if p.restored {
		b[0] |= claimRestored
	}
	for _, n := range []uint64{p.cluster, p.disk, p.generation, p.version} {
		b = binary.LittleEndian.AppendUint64(b, n)
	}
	if p.backup != (env.Backup{}) {
		b[0] |= claimBackup
		b = append(binary.LittleEndian.AppendUint64(b, uint64(p.backup.Moment)), p.backup.Parts)
	}
	if p.since != 0 {
		b[0] |= claimSince
		b = binary.LittleEndian.AppendUint64(b, p.since)
	}
	if len(p.sightings) > 0 {
		b[0] |= claimSightings
		b = append(b, byte(len(p.sightings)))
	}
	for _, s := range p.sightings {
		b = binary.LittleEndian.AppendUint64(b, s.Disk)
		b = binary.LittleEndian.AppendUint64(b, s.Position)
	}
	return b
}

// decodeClaim returns nil for a node that made no valid claim.
func decodeClaim(b []byte) *peerClaim {
	d := wire.Decode(b)
	flags := d.Byte()
	p := &peerClaim{cluster: d.Fixed64(), disk: d.Fixed64(), generation: d.Fixed64(),
		version: d.Fixed64(), fresh: flags&claimFresh != 0, restored: flags&claimRestored != 0}
	if flags&claimBackup != 0 {
		p.backup = env.Backup{Moment: int64(d.Fixed64()), Parts: d.Byte()}
	}
	if flags&claimSince != 0 {
		p.since = d.Fixed64()
	}
	if flags&claimSightings != 0 {
		for range d.Byte() {
			s := replica.Sighting{Disk: d.Fixed64(), Position: d.Fixed64()}
			p.sightings = append(p.sightings, s)
		}
	}
	if d.Reason != "" {
		return nil
	}
	return p
}

// Reasons for rejecting a peer. Wire values.
const (
	// rejectReplaced: the caller's disk is a copy or was replaced. The caller stops.
	rejectReplaced = "replaced disk"
	// rejectForked: the caller's disk is unknown here, and it comes from a later recovery. The
	// caller keeps running, because it may be the receiver that is obsolete.
	rejectForked = "recovered from other disks"
	// rejectDuplicate: another process is connected under the caller's name.
	rejectDuplicate = "duplicate node ID"
	// rejectBackup: the caller was restored from another backup; see env.Backup. It keeps running.
	rejectBackup = "restored from another backup"
	// rejectOtherHistory: the caller has seen the receiver's disk in a state that the receiver does
	// not know, and is not at its recorded address. The caller keeps running.
	rejectOtherHistory = "knows another history of this disk"
)

// caller is a node that is about to send on a new connection, which either side may have dialed.
type caller struct {
	claim    *peerClaim // nil if the node has made none
	addr     string
	hasRival bool // a connection with the same name is open from another address
	// isReached says that the caller is at the recorded address of the member that it claims to be,
	// or that this node's link to that member is up. Without a rival, the caller is then taken to
	// be that member.
	isReached bool
}

// admit decides on a connection from member m. own is the receiver's claim; onRecordedDisk says
// that the receiver runs on the disk that its topology records for it. The result is "" or a
// reason for rejection.
//
// Only a node on its recorded disk judges the disks of others. When a whole cluster is restored,
// none is, and the copies must reach each other in order to recover.
func admit(own peerClaim, onRecordedDisk bool, m ring.Member, c caller) string {
	p := c.claim
	// The cases apply to a caller from this cluster whose disk is not the recorded one.
	if p != nil && p.cluster == own.cluster && onRecordedDisk && p.disk != m.Disk {
		switch {
		case p.generation > own.generation:
			// The caller comes from a later recovery. If it is at the member's address, it is the
			// member: the receiver has yet to learn that the recovery recorded a new disk, and may
			// have no other way to learn it.
			if !c.isReached || c.hasRival {
				return rejectForked
			}
		case p.restored:
			return rejectReplaced
		case p.fresh, m.Disk == 0:
			// The topology has not recorded the caller's disk yet.
		case p.generation == own.generation && p.version > own.version:
			// The caller has a later topology than the receiver, and that one may record its disk.
		default:
			return rejectReplaced
		}
	}

	// A copy of all files has the disk number of the original. The process that is connected
	// already keeps the name, unless the caller is at the member's recorded address.
	if c.hasRival && c.addr != m.Addr {
		return rejectDuplicate
	}
	return ""
}

// ownClaim returns what this node states about itself.
func ownClaim(e *env.Env) peerClaim {
	restored := e.IsRestored()
	return peerClaim{cluster: e.Config.Cluster, disk: e.Config.Disk, generation: e.Generation(),
		version: e.Known.Version, fresh: e.StartedEmpty && !restored, restored: restored,
		backup: e.BackupOf(e.Self)}
}
