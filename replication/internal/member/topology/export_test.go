package topology

import "kvd/replication/ring"

// Fence returns the recovery fence.
func Fence(s *Services) uint64 { return s.Manager.fence }

// SetReport replaces a member's report with one that has only a disk and a feature level.
func (i Internals) SetReport(id ring.NodeID, disk, level uint64) {
	i.s.Reports.of[id] = &report{disk: disk, flags: uint8(level << reportsLevel)}
	i.s.Reports.env.Replica.PeerLevels().Set(id, level)
}

// SetDisk changes the disk in a member's report.
func (i Internals) SetDisk(id ring.NodeID, disk uint64) { i.s.Reports.of[id].disk = disk }

// Evaluate makes the rebalance coordinator evaluate the reports at its next tick.
func (i Internals) Evaluate() { i.s.Rebalancer.due = true }

// EncodeReport returns the body of a MsgReport that has only a feature level.
func EncodeReport(level uint64) []byte {
	return (&report{flags: uint8(level << reportsLevel)}).appendTo(nil)
}
