package main

import (
	"fmt"
	"time"

	"kvd/replication"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// copies formats a number of partition replicas, with their size if that is known.
func copies(n int, bytes int64) string {
	text := plural(n, "replica")
	if bytes > 0 {
		text += fmt.Sprintf(" (%s)", megabytes(bytes))
	}
	return text
}

// moveRate is how fast copies are made, as two looks at the moves tell; zero if that is not known.
type moveRate struct{ copies, bytes float64 } // a second

// rateBetween tells it from what was left at two looks.
func rateBetween(before, after ring.Progress, d time.Duration) moveRate {
	if d <= 0 || after.Copies >= before.Copies {
		return moveRate{}
	}
	return moveRate{float64(before.Copies-after.Copies) / d.Seconds(),
		max(0, float64(before.Bytes-after.Bytes)) / d.Seconds()}
}

// left is how long so much takes, 0 if that is not known.
func (r moveRate) left(copies int, bytes int64) time.Duration {
	seconds := 0.0
	switch {
	case r.bytes > 0 && bytes > 0:
		seconds = float64(bytes) / r.bytes
	case r.copies > 0:
		seconds = float64(copies) / r.copies
	}
	return time.Duration(seconds * float64(time.Second)).Round(time.Second)
}

func (r moveRate) time(copies int, bytes int64) string {
	d := r.left(copies, bytes)
	if d == 0 {
		return ""
	}
	return fmt.Sprintf(" (about %v at the current rate)", d)
}

// describeMoves says in a line what is under way, "" if nothing is.
func describeMoves(m *wire.ClusterMembers, r moveRate) string {
	left := m.Progress
	if left.Partitions == 0 {
		return ""
	}
	text := fmt.Sprintf("rebalancing %s: %s to stream", plural(left.Partitions, "partition"),
		copies(left.Copies, left.Bytes))
	if left.Copies == 0 {
		text = fmt.Sprintf("streaming is complete; the previous replicas have %s to delete",
			plural(left.Partitions, "partition"))
	} else if r.bytes > 0 {
		text += fmt.Sprintf(", %s/s", megabytes(int64(r.bytes)))
	}
	if d := r.left(left.Copies, left.Bytes); d > 0 {
		text += fmt.Sprintf(", about %v left", d)
	}
	switch {
	case m.Paused:
		text += "; paused (to resume, run: kvd node resume)"
	case m.Waits != "" && r.copies == 0: // else it only says what is being copied
		text += "; waiting: " + m.Waits
	}
	return text
}

// awaitedNode says what to do about a node that moves wait for, "" if there is none.
func awaitedNode(m *wire.ClusterMembers) string {
	for _, x := range m.Members {
		if m.Progress.Partitions > 0 && m.Waits != "" && x.Alive == "down" && x.State != "lost" {
			return fmt.Sprintf("%s is down. Partition moves that involve it resume when it is "+
				"back. If it is permanently lost, run: kvd node remove %[1]s --dead", x.ID)
		}
	}
	return ""
}

// soleCopies explains why a second node holds nothing, "" if there is no such thing.
func soleCopies(m *wire.ClusterMembers) string {
	full, idle := 0, ring.NodeID("")
	for _, x := range m.Members {
		if x.State != "full" && x.State != "joining" {
			continue
		}
		if full++; x.Partitions == 0 {
			idle = x.ID
		}
	}
	if full != 2 || idle == "" || m.Replicas < 3 || m.Progress.Partitions > 0 {
		return ""
	}
	return fmt.Sprintf("%s stands by and stores no partitions until a third node joins, because "+
		"with two replicas every QUORUM request would need both nodes. To use two replicas "+
		"anyway, run: kvd node replicas 2", idle)
}

// isSettled reports whether nothing is under way.
func isSettled(m *wire.ClusterMembers) bool {
	for _, x := range m.Members {
		if x.State == "joining" || x.State == "leaving" || x.State == "lost" {
			return false
		}
	}
	return m.Progress.Partitions == 0
}

// catchingUp returns the progress of the nodes that lack their data.
func (v *clusterView) catchingUp() map[ring.NodeID]replication.CatchUp {
	all := map[ring.NodeID]replication.CatchUp{}
	for id, s := range v.nodes {
		if s.Health != nil && s.Health.CatchUp.Missing > 0 {
			progress := s.Health.CatchUp
			progress.NoQuorum = nil
			all[id] = progress
		}
	}
	return all
}
