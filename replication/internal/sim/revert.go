package sim

import "kvd/replication/internal/sim/simdisk"

// Snapshot returns an image of the disk of n, which may be running.
func (n *Node) Snapshot() simdisk.Image { return n.Disk.Snapshot() }

// Revert ends the process of n if it runs, and replaces its disk with an image. The caller starts
// the node. The checks treat the disk as lost.
func (n *Node) Revert(to simdisk.Image) {
	if n.Up {
		n.Crash()
	}
	n.Disk.Revert(to)
	n.Wiped = true
	n.wipedAt = n.Cluster.Net.Now()
}
