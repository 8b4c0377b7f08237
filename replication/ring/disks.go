package ring

// WithDisks returns a topology that records the disk IDs that number reports, or t itself if none
// has changed. number returns 0 for an unknown disk. The owners do not change: a new disk catches
// up as after any data loss.
//
// Nodes reject disks that they do not know, so the epoch advances to distribute the change. The
// exception is a cluster that is still in its bootstrap epoch, 1.
func (t *Topology) WithDisks(number func(NodeID) uint64) *Topology {
	next := t.next()
	isNew := false
	if t.Epoch == 1 {
		next.Epoch = 1
	}

	for i := range next.Members {
		m := &next.Members[i]
		if disk := number(m.ID); disk != 0 && disk != m.Disk && m.State != Lost {
			next.setDisk(m, disk)
			isNew = true
		}
	}

	if !isNew {
		return t
	}
	return next
}

// setDisk records the disk of a member. Partitions that only its previous disk had are lost.
func (t *Topology) setDisk(m *Member, disk uint64) {
	if m.Disk != 0 && m.Disk != disk && t.hasOnlyReplica(m.ID) {
		t.noteLoss()
	}
	m.Disk = disk
}
