package ring

// WithDisks returns a topology that records the disk IDs that diskOf reports, or t itself if none
// has changed. A disk ID identifies a member's data directory, and diskOf returns 0 for an unknown
// one. The owners do not change: a new disk catches up as after any data loss.
//
// Nodes reject disks that they do not know, so the epoch advances to distribute the change. The
// exception is a cluster that is still in its bootstrap epoch, 1.
func (t *Topology) WithDisks(diskOf func(NodeID) uint64) *Topology {
	next := t.next()
	if t.Epoch == 1 {
		next.Epoch = 1
	}

	hasChanged := false
	for i := range next.Members {
		m := &next.Members[i]
		if disk := diskOf(m.ID); disk != 0 && disk != m.Disk && m.State != Lost {
			next.setDisk(m, disk)
			hasChanged = true
		}
	}

	if !hasChanged {
		return t
	}
	return next
}

// setDisk records the disk of a member. Partitions that only its previous disk had are lost, which
// it records in [LastLoss].
func (t *Topology) setDisk(m *Member, disk uint64) {
	if m.Disk != 0 && m.Disk != disk && t.hasOnlyReplica(m.ID) {
		t.noteLoss()
	}
	m.Disk = disk
}
