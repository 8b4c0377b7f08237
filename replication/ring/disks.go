package ring

// Disk is what a member reports of its data directory.
type Disk struct {
	ID           uint64 // 0 if unknown
	IsCatchingUp bool   // it started empty, and may still lack data of the member's previous disk
}

// WithDisks returns a topology that records the disks that diskOf reports, or t itself if none has
// changed. The owners do not change: a new disk catches up as after any data loss.
//
// Nodes reject disks that they do not know, so the epoch advances to distribute a new disk ID. The
// exception is a cluster that is still in its bootstrap epoch, 1, unless partitions are lost.
func (t *Topology) WithDisks(diskOf func(NodeID) Disk) *Topology {
	hasNewID := false
	hasCaughtUp := false
	for _, m := range t.Members {
		if d := diskOf(m.ID); d.ID != 0 && m.State != Lost {
			hasNewID = hasNewID || d.ID != m.Disk
			hasCaughtUp = hasCaughtUp || (m.IsCatchingUp && !d.IsCatchingUp)
		}
	}
	if !hasNewID && !hasCaughtUp {
		return t
	}

	next := t.next()
	next.setDisks(diskOf)
	if next.Losses == t.Losses && (t.Epoch == 1 || !hasNewID) {
		next.Epoch = t.Epoch
	}
	return next
}

// setDisks records the disks of all members. Those that have caught up come first, so that they do
// not count as lost together with a new one.
func (t *Topology) setDisks(diskOf func(NodeID) Disk) {
	for i := range t.Members {
		if m := &t.Members[i]; m.IsCatchingUp && diskOf(m.ID) == (Disk{ID: m.Disk}) {
			m.IsCatchingUp = false
		}
	}
	for i := range t.Members {
		m := &t.Members[i]
		if d := diskOf(m.ID); d.ID != 0 && m.State != Lost {
			t.setDisk(m, d, m.Disk != 0)
		}
	}
}

// setDisk records the disk of a member, and the partitions that are lost with its previous one.
func (t *Topology) setDisk(m *Member, d Disk, hadDisk bool) {
	isReplaced := hadDisk && m.Disk != d.ID
	m.Disk = d.ID
	if isReplaced && t.hasOnlyReplica(m.ID) {
		t.noteLoss()
	}
	if isReplaced && d.IsCatchingUp && HasNewFeatures(t.Level) {
		m.IsCatchingUp = true
		t.markLosses(m.ID)
	}
}
