package sim

import (
	"time"

	"kvd/replication/internal/sim/simdisk"
)

// Snapshot returns an image of the disk of n, which may be running.
func (n *Node) Snapshot() simdisk.Image { return n.Disk.Snapshot() }

// Revert ends the process of n if it runs, and replaces its disk with an image. The caller starts
// the node. The checks treat the disk as lost.
func (n *Node) Revert(to simdisk.Image) {
	if n.Up {
		n.Crash()
	}
	n.Disk.Revert(to)
	n.wasReverted = true
	n.Wiped = true
	n.wipedAt = n.Cluster.Net.Now()
}

// restartRenewed restarts a node that has asked for it, as a server does.
func (n *Node) restartRenewed() {
	n.Cluster.Counters["renewed disks"]++
	n.Crash()
	process := n.Process
	n.Cluster.Net.After(50*time.Millisecond, func() {
		if n.Process == process && !n.IsSpare() && !n.Lost {
			n.Start()
		}
	})
}

// renumber gives the disk of n a new number, which no peer can have seen.
func (n *Node) renumber() error {
	n.Disk.Number = n.Cluster.NewDisk().Number
	n.wasReverted = false
	n.wipedAt = n.Cluster.Net.Now()
	return nil
}
