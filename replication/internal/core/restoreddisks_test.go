package core_test

import (
	"maps"
	"slices"
	"time"

	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// This file has the steps of TestLostDiskSimulation that restore backups.

// clusterBackup is a complete backup, with the writes that had been acknowledged before it.
type clusterBackup struct {
	parts        map[*sim.Node]sim.Backup
	acknowledged map[string]int
}

// beginWithBackups takes two backups, and in every second story restores the whole cluster. Some clusters first change
// their members, because copies from the first epoch may serve before a recovery.
func (d *diskStory) beginWithBackups() {
	if n := d.s.Nodes[0]; d.rng.IntN(3) == 0 {
		d.note("reweights", n)
		err := d.s.ChangeMembers(n, ring.Change{Do: ring.Set, Node: n.ID, Weight: 2})
		if err == nil {
			_, err = d.s.Settle(time.Minute)
		}
		if err != nil {
			d.failf("%v", err)
		}
	}

	for range 2 {
		b := clusterBackup{map[*sim.Node]sim.Backup{}, maps.Clone(d.acknowledged)}
		for _, n := range d.s.Nodes {
			b.parts[n] = n.BackUp(len(d.s.Nodes))
		}
		d.backups = append(d.backups, b)
		d.write()
		d.s.RunFor(time.Second) // timestamps are in seconds
	}

	if d.seed%5 == 2 {
		for range 1 + d.rng.IntN(2) {
			d.restoreCluster()
		}
	}
}

func (d *diskStory) restore(n *sim.Node, from clusterBackup) {
	d.note("restores", n)
	n.Restore(from.parts[n])
	d.disks[n] = &diskHistory{starts: d.disks[n].starts, met: map[*sim.Node]int{}, isCopy: true}
	d.restores++
}

// restoreMember restores n from either backup, unless that would complete a restore of the cluster.
func (d *diskStory) restoreMember(n *sim.Node) {
	if slices.ContainsFunc(d.s.Nodes, func(m *sim.Node) bool { return m != n && !d.disks[m].isCopy }) {
		d.restore(n, d.backups[d.rng.IntN(4)/3])
		n.Wiped = true
		d.losses++
	}
}

// restoreOwners restores an owner of a key, and mostly restores or wipes a second one. The other members would reject
// the copies, so they are often down or cut off.
func (d *diskStory) restoreOwners() {
	owners := d.owners()
	d.restoreMember(owners[0])
	switch d.rng.IntN(4) {
	case 0, 1:
		d.restoreMember(owners[1])
	case 2:
		d.wipe(owners[1])
		d.start(owners[1])
	}

	switch d.rng.IntN(3) {
	case 0:
		d.separate(func(n *sim.Node) bool { return slices.Contains(owners[:2], n) })
	case 1:
		for _, n := range d.s.Nodes {
			if !slices.Contains(owners[:2], n) {
				d.crash(n)
			}
		}
	}
	for _, i := range d.rng.Perm(2) {
		d.start(owners[i])
	}
}

// restoreCluster restores all members from the first backup, and recovers the cluster. Clients do not wait for that.
// The operator may at first take some parts from the other backup.
func (d *diskStory) restoreCluster() {
	var mistaken []*sim.Node
	if d.rng.IntN(2) == 0 {
		mistaken = d.owners()[:1+d.rng.IntN(2)]
	}
	for _, n := range d.s.Nodes {
		d.restore(n, d.backups[0])
	}
	for _, n := range mistaken {
		d.restore(n, d.backups[1])
	}
	d.acknowledged = maps.Clone(d.backups[0].acknowledged)

	if d.rng.IntN(2) == 0 {
		d.split(d.owners()[0])
	}
	for _, i := range d.rng.Perm(len(d.s.Nodes)) {
		d.start(d.s.Nodes[i])
		d.s.RunFor(time.Duration(d.rng.IntN(500)) * time.Millisecond)
	}
	d.write()
	d.s.HealNetwork()
	d.s.RunFor(3 * time.Second)
	d.write()

	at := d.owners()[0]
	if len(mistaken) > 0 {
		if _, err := d.s.Recover(at, ring.Change{}); err == nil {
			d.failf("members of different backups have become one cluster")
		}
		d.counts["refused mixes of backups"]++
		for _, n := range mistaken {
			d.restore(n, d.backups[0])
			d.start(n)
		}
		d.s.RunFor(3 * time.Second)
	}
	d.read()

	if _, err := d.s.Recover(at, ring.Change{}); err != nil {
		d.failf("the recovery of the restored cluster: %v", err)
	}
	for _, h := range d.disks {
		h.isCopy = false
	}
	for round := 0; d.read()+d.write() > 0; round++ {
		if round == 20 {
			d.failf("the restored cluster stays unavailable")
		}
		d.s.RunFor(time.Second)
	}
	d.settle()
	d.counts["restored clusters"]++
}

// wipeIfRejected empties a copy that has stopped because a member has rejected it, as its error demands.
func (d *diskStory) wipeIfRejected(n *sim.Node) {
	switch {
	case !n.IsSpare() || d.disks[n].isEmpty || n.Lost:
	case !d.disks[n].isCopy:
		d.failf("%s has stopped, although its disk is no copy", n.ID)
	default:
		d.counts["rejected copies"]++
		d.wipe(n)
		d.losses-- // the restore has counted
	}
}
