package sim

import (
	"errors"
	"math/rand/v2"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/simdisk"
)

// This file injects three kinds of disk faults: a disk fills up, hangs, or fails. A full disk still
// has a reserve, which only deletions and metadata may use. A hang becomes a stall once the disk
// has detected it, and the replica then fails work at once. See simdisk.Space and simdisk.Failure.

// watchReserve returns a function that checks, after w has been executed, that w has added values
// only to the space that is meant for them. No work may add values to a full disk, and work that is
// not for a client must also leave a quarter of simdisk.ReserveBytes available. A Paxos request
// with UsesReserve is exempt.
func (n *Node) watchReserve(w *replica.Work) func() {
	if n.Disk.Space.Limit == 0 || (w.Kind == replica.WorkPaxos && w.Question.Request.UsesReserve) {
		return func() {}
	}

	before := n.Disk.Disk()
	// The ID of a message shows which shard has sent it. The control shard does the background
	// work.
	isClientPeerWrite := w.For == env.ForPeerWrite && env.ShardOfID(w.ID) != env.Control
	isForClient := w.For == env.ForPut || w.For == env.ForPaxos || w.For == env.ForRepair ||
		isClientPeerWrite
	if !before.IsFull && (isForClient || before.AvailableBytes >= simdisk.ReserveBytes/4) {
		return func() {}
	}

	values := n.Disk.ValueBytes() // decodes the whole disk
	return func() {
		// A deletion may replace a sibling of its own size with one that the replica has missed.
		if n.Disk.ValueBytes() > values && !replica.HasDeletion(&w.Result.Object) {
			n.Cluster.Failf("work of kind %d for %d has added values to %s: %+v",
				w.Kind, w.For, n.ID, before)
		}
	}
}

// whenDiskResponds runs fn now, or at the end of a hang.
func (n *Node) whenDiskResponds(fn func()) {
	if s := &n.Disk.Space; s.Hangs > 0 {
		s.Waiting = append(s.Waiting, fn)
		return
	}
	fn()
}

// isRefusedAsStalled reports whether the replica has failed w without waiting for the disk.
func (n *Node) isRefusedAsStalled(w *replica.Work) bool {
	if n.Replica.StallError() == nil {
		return false
	}
	_, done := n.Replica.TryDo(w)
	if done && !errors.Is(w.Result.Err, lsm.ErrDiskStalled) {
		n.Cluster.Failf("%s has executed %q on a stalled disk", n.ID, w.Name())
	}
	return done
}

// Hang keeps the disk from completing anything until the returned function is called.
func (n *Node) Hang() (resume func()) {
	s := &n.Disk.Space
	isOver := false
	s.Hangs++
	n.Cluster.Net.After(simdisk.StallAfter, func() { s.IsStalled = s.IsStalled || !isOver })
	return func() {
		isOver = true
		s.Hangs--
		if s.Hangs > 0 {
			return
		}
		s.IsStalled = false
		for _, fn := range s.Waiting {
			n.Cluster.Net.After(0, fn)
		}
		s.Waiting = nil
	}
}

// exhaustDisks fills or stalls disks at random intervals. All of that ends before the given time.
func (s *Cluster) exhaustDisks(rng *rand.Rand, until time.Duration) {
	s.Net.After(s.Setup.scaled(time.Duration(200+rng.IntN(4000))*time.Millisecond), func() {
		length := min(s.Setup.scaled(time.Duration(500+rng.IntN(9000))*time.Millisecond),
			until-s.Net.Now())
		if length <= 0 {
			return
		}
		defer s.exhaustDisks(rng, until)

		one := s.Nodes[rng.IntN(len(s.Nodes))]
		// 0 makes one disk hang, 1 limits all disks, and 2 limits one.
		kind := rng.IntN(3)
		if kind == 0 && one.Up {
			s.Counters["stalled disks"]++
			s.Net.After(length, one.Hang())
			return
		}

		s.Counters["disks of limited size"]++
		for _, n := range s.Nodes {
			if d := n.Disk; n.Up && (n == one || kind == 1) {
				d.LimitFreeSpace([]int64{0, 2000, simdisk.ReserveBytes/4 + 1000}[rng.IntN(3)])
				s.Net.After(length, func() { d.Space.Limit = 0 })
			}
		}
	})
}

// withFailedDisks extends change so that disks fail in a quarter of the seeds. New does not make
// that random choice itself, because the seeds of regression tests would then produce different
// events.
func withFailedDisks(seed uint64, change func(*Setup)) func(*Setup) {
	return func(c *Setup) {
		c.FailedDisks = rand.New(rand.NewPCG(seed, 18)).IntN(4) == 0
		if change != nil {
			change(c)
		}
	}
}

// diskFailures are the ways in which failDisks makes a disk fail.
var diskFailures = []simdisk.Failure{{IsReadOnly: true}, {IsUnreadable: true}, {IsCorrupt: true},
	{IsReadOnly: true, IsUnreadable: true}}

// failDisks makes disks fail at random intervals. All of that ends before the given time.
func (s *Cluster) failDisks(rng *rand.Rand, until time.Duration) {
	s.Net.After(s.Setup.scaled(time.Duration(200+rng.IntN(6000))*time.Millisecond), func() {
		length := min(s.Setup.scaled(time.Duration(500+rng.IntN(9000))*time.Millisecond),
			until-s.Net.Now())
		if length <= 0 {
			return
		}
		if n := s.Nodes[rng.IntN(len(s.Nodes))]; n.Up && n.Disk.Failure == (simdisk.Failure{}) {
			s.Counters["failed disks"]++
			s.Net.After(length, n.FailDisk(diskFailures[rng.IntN(len(diskFailures))]))
		}
		s.failDisks(rng, until)
	})
}

// FailDisk makes the disk of a running node fail until the returned function is called. As with the
// engine, only a restart ends the read-only state.
func (n *Node) FailDisk(f simdisk.Failure) (repair func()) {
	process := n.Process
	n.Disk.Failure = f
	return func() {
		switch {
		case n.Process != process: // a crash has already ended the failure
		case f.IsReadOnly:
			n.Crash()
			n.Start()
		default:
			n.Disk.Failure = simdisk.Failure{}
		}
	}
}

// treeRetry is how long a node waits before it reads a failed disk again to build a Merkle tree.
const treeRetry = time.Minute

// noteFailedBuild records if a failed disk has kept w from building a Merkle tree. Anti-entropy
// cannot repair that replica until the next attempt.
func (n *Node) noteFailedBuild(w *replica.Work) {
	if w.Job == replica.JobBuildTrees && w.Result.Err != nil &&
		n.Disk.Failure != (simdisk.Failure{}) {
		n.Cluster.treesRetriedAt = n.Cluster.Net.Now() + treeRetry
	}
}
