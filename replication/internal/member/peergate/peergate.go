// Package peergate decides which nodes may connect to a member as its peers.
//
// A copy of a node (a restored backup, a checkpoint, a cloned volume) has the name and the
// certificate of the original, and must not be able to affect the original's cluster. Each node
// therefore states which disk it runs on when it connects, and the receiver decides before the
// connection delivers a message or displaces the original's connection. To the membership protocol
// a rejected node is indistinguishable from an unreachable one.
//
// Package cluster connects the decision to the transport, and the simulator to its network. Terms:
//
//   - A disk is a data directory, identified by its disk number. The topology records one for each
//     member, which is that member's recorded disk.
//   - The generation of a topology increases with each forced recovery, by which an operator
//     restarts a cluster that has lost a majority of its voters; see ring.Topology. Within a
//     generation, the version of the topology increases with each change.
package peergate

import (
	"encoding/binary"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Claim is what a node states about itself when it connects to a peer:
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
// Numbers are little endian. Unknown flags and trailing bytes are ignored, so the backup and since
// are sent at any feature level. The sightings exist only at level 11. Since tells which of two
// clusters is the former one.
type Claim struct {
	Cluster, Disk       uint64
	Generation, Version uint64 // of the sender's topology
	Since               uint64 // the first start on the disk in Unix milliseconds, or 0
	Fresh               bool   // the disk started empty, and the topology may not record it yet
	Restored            bool   // the sender knows that its data was copied from another disk
	Backup              env.Backup
	Sightings           []replica.Sighting // without their Node
}

const (
	claimFresh     = 1 << 0
	claimRestored  = 1 << 1
	claimBackup    = 1 << 2
	claimSince     = 1 << 3
	claimSightings = 1 << 4
)

// Encode returns the claim as it is sent.
func (p Claim) Encode() []byte {
	b := []byte{0}
	if p.Fresh {
		b[0] |= claimFresh
	}
	if p.Restored {
		b[0] |= claimRestored
	}
	for _, n := range []uint64{p.Cluster, p.Disk, p.Generation, p.Version} {
		b = binary.LittleEndian.AppendUint64(b, n)
	}
	if p.Backup != (env.Backup{}) {
		b[0] |= claimBackup
		b = append(binary.LittleEndian.AppendUint64(b, uint64(p.Backup.Moment)), p.Backup.Parts)
	}
	if p.Since != 0 {
		b[0] |= claimSince
		b = binary.LittleEndian.AppendUint64(b, p.Since)
	}
	if len(p.Sightings) > 0 {
		b[0] |= claimSightings
		b = append(b, byte(len(p.Sightings)))
	}
	for _, s := range p.Sightings {
		b = binary.LittleEndian.AppendUint64(b, s.Disk)
		b = binary.LittleEndian.AppendUint64(b, s.Position)
	}
	return b
}

// DecodeClaim returns nil for a node that made no valid claim.
func DecodeClaim(b []byte) *Claim {
	d := wire.Decode(b)
	flags := d.Byte()
	p := &Claim{Cluster: d.Fixed64(), Disk: d.Fixed64(), Generation: d.Fixed64(),
		Version: d.Fixed64(), Fresh: flags&claimFresh != 0, Restored: flags&claimRestored != 0}
	if flags&claimBackup != 0 {
		p.Backup = env.Backup{Moment: int64(d.Fixed64()), Parts: d.Byte()}
	}
	if flags&claimSince != 0 {
		p.Since = d.Fixed64()
	}
	if flags&claimSightings != 0 {
		for range d.Byte() {
			s := replica.Sighting{Disk: d.Fixed64(), Position: d.Fixed64()}
			p.Sightings = append(p.Sightings, s)
		}
	}
	if d.Reason != "" {
		return nil
	}
	return p
}

// Reasons for rejecting a peer, with which the receiver closes the new connection. It keeps any
// existing one. Only a node that has dialed acts on a rejection: it refuses clients while most
// peers reject it, and a duplicate exits after 12 s if none admits it. Wire values.
const (
	// RejectForeign: the caller has the name of a member, but belongs to another cluster.
	RejectForeign = "another cluster"
	// RejectReplaced: the caller's disk is a copy or was replaced. The caller stops.
	RejectReplaced = "replaced disk"
	// RejectForked: the caller's disk is unknown here, and it comes from a later recovery. The
	// caller keeps running, because it may be the receiver that is obsolete.
	RejectForked = "recovered from other disks"
	// RejectDuplicate: another process is connected under the caller's name.
	RejectDuplicate = "duplicate node ID"
	// RejectBackup: the caller was restored from another backup; see env.Backup. It keeps running.
	RejectBackup = "restored from another backup"
	// RejectOtherHistory: the caller has seen the receiver's disk in a state that the receiver does
	// not know, and is not at its recorded address. The caller keeps running.
	RejectOtherHistory = "knows another history of this disk"
)

// Caller is a node that is about to send on a new connection, which either side may have dialed.
type Caller struct {
	Claim    *Claim // nil if the node has made none
	Addr     string
	HasRival bool // a connection with the same name is open from another address
	// IsReached says that the caller is at the recorded address of the member that it claims to be,
	// or that this node's link to that member is up. Without a rival, the caller is then taken to
	// be that member.
	IsReached bool
}

// CountsAgainstCaller reports whether a rejection says that the caller is the obsolete node. The
// others may also mean that the receiver has missed a forced recovery, or was reverted, so the
// caller treats it as down.
func CountsAgainstCaller(rejection string) bool {
	return rejection != RejectForked && rejection != RejectOtherHistory
}

// IsFormerMember reports whether a caller belongs to a cluster that was running before this node
// bootstrapped its own. Both clusters may call each other, and the former one must keep serving.
// Retired members have the ID of this cluster, and a restored copy is no evidence of a running one.
//
// Neither is a caller whose bootstrap is incomplete. On an empty disk, version 1.2 derives a
// cluster of its own from the member list, and does not state when it has started.
func IsFormerMember(own Claim, caller *Claim) bool {
	return caller != nil && caller.Cluster != own.Cluster && !caller.Restored &&
		caller.Version > 1 && caller.Since < own.Since
}

// Gate is the receiver of connections. Its methods belong to the control shard.
type Gate struct {
	Env       *env.Env
	Histories *topology.Histories
}

// ClaimFor returns what this node states when it connects to a peer, except for Claim.Since.
func (g Gate) ClaimFor(peer ring.NodeID) Claim {
	e := g.Env
	restored := e.IsRestored()
	return Claim{Cluster: e.Config.Cluster, Disk: e.Config.Disk, Generation: e.Generation(),
		Version: e.Known.Version, Fresh: e.StartedEmpty && !restored, Restored: restored,
		Backup: e.BackupOf(e.Self), Sightings: g.Histories.SightingsOf(peer)}
}

// Admit returns "" if the caller may act as the member m, and otherwise a reason for rejection. It
// records the caller's backup, and isolates this node if the caller proves that it was reverted.
func (g Gate) Admit(m ring.Member, c Caller) (rejection string) {
	e := g.Env
	if c.Claim != nil && c.Claim.Cluster != e.Config.Cluster {
		return RejectForeign
	}
	rejection = admitDisk(g.ClaimFor(m.ID), e.OnRecordedDisk(), m, c)
	if rejection != "" || c.Claim == nil {
		return rejection
	}

	if m.ID != e.Self {
		e.NoteBackup(m.ID, c.Claim.Backup)
		if !e.AdmitsBackup(m.ID) {
			return RejectBackup
		}
	}
	return g.checkHistory(m, c)
}

// checkHistory isolates this node if member m has seen its disk in a later state. It returns "" or
// a reason for rejecting m.
//
// A clone of m that has run with a clone of this node has seen such a state too, and must not make
// this node discard its data. Only a node at the address of m is therefore believed. Any other is
// rejected, because it may be right; this node then dials that address.
func (g Gate) checkHistory(m ring.Member, c Caller) (rejection string) {
	if g.Env.IsReverted() || !g.Histories.ShowsRevert(c.Claim.Sightings) {
		return ""
	}
	if c.Addr != m.Addr {
		return RejectOtherHistory
	}
	g.Histories.Isolate()
	return ""
}

// admitDisk judges the disk of member m. own is the receiver's claim; onRecordedDisk says that the
// receiver runs on the disk that its topology records for it. The result is "" or a reason for
// rejection.
//
// Only a node on its recorded disk judges the disks of others. When a whole cluster is restored,
// none is, and the copies must reach each other in order to recover.
func admitDisk(own Claim, onRecordedDisk bool, m ring.Member, c Caller) string {
	p := c.Claim
	// The cases apply to a caller from this cluster whose disk is not the recorded one.
	if p != nil && p.Cluster == own.Cluster && onRecordedDisk && p.Disk != m.Disk {
		switch {
		case p.Generation > own.Generation:
			// The caller comes from a later recovery. If it is at the member's address, it is the
			// member: the receiver has yet to learn that the recovery recorded a new disk, and may
			// have no other way to learn it.
			if !c.IsReached || c.HasRival {
				return RejectForked
			}
		case p.Restored:
			return RejectReplaced
		case p.Fresh, m.Disk == 0:
			// The topology has not recorded the caller's disk yet.
		case p.Generation == own.Generation && p.Version > own.Version:
			// The caller has a later topology than the receiver, and that one may record its disk.
		default:
			return RejectReplaced
		}
	}

	// A copy of all files has the disk number of the original. The process that is connected
	// already keeps the name, unless the caller is at the member's recorded address.
	if c.HasRival && c.Addr != m.Addr {
		return RejectDuplicate
	}
	return ""
}
