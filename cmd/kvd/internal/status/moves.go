package status

import (
	"fmt"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// A rebalance moves partitions between members. Each new owner streams a copy of the partition, and
// the previous owners then delete theirs. A ring.Progress counts what remains of that work, so its
// numbers fall to 0. ClusterMembers.Waits describes the step that the rebalance is waiting for.

// Copies formats a number of partition replicas, with their size if that is known.
func Copies(n int, bytes int64) string {
	text := display.Plural(n, "replica")
	if bytes > 0 {
		text += fmt.Sprintf(" (%s)", display.Bytes(bytes))
	}
	return text
}

// MoveRate is the streaming rate of a rebalance. The zero value means that it is unknown.
type MoveRate struct{ copies, Bytes float64 } // per second

// RateBetween computes the rate from two progress reports that are d apart.
func RateBetween(before, after ring.Progress, d time.Duration) MoveRate {
	if d <= 0 || after.Copies >= before.Copies {
		return MoveRate{}
	}
	return MoveRate{float64(before.Copies-after.Copies) / d.Seconds(),
		max(0, float64(before.Bytes-after.Bytes)) / d.Seconds()}
}

// Left estimates the time to stream the given amount. It returns 0 if the rate is unknown.
func (r MoveRate) Left(copies int, bytes int64) time.Duration {
	seconds := 0.0
	switch {
	case r.Bytes > 0 && bytes > 0:
		seconds = float64(bytes) / r.Bytes
	case r.copies > 0:
		seconds = float64(copies) / r.copies
	}
	return time.Duration(seconds * float64(time.Second)).Round(time.Second)
}

// Time formats the result of Left as the suffix of a sentence. It returns "" if Left returns 0.
func (r MoveRate) Time(copies int, bytes int64) string {
	d := r.Left(copies, bytes)
	if d == 0 {
		return ""
	}
	return fmt.Sprintf(" (about %v at the current rate)", d)
}

// DescribeMoves summarizes the rebalance in one line. It returns "" if there is none.
func DescribeMoves(m *wire.ClusterMembers, r MoveRate) string {
	left := m.Progress
	if left.Partitions == 0 {
		return ""
	}

	text := fmt.Sprintf("rebalancing %s: %s to stream", display.Plural(left.Partitions,
		"partition"), Copies(left.Copies, left.Bytes))
	if left.Copies == 0 {
		text = fmt.Sprintf("streaming is complete; the previous replicas have %s to delete",
			display.Plural(left.Partitions, "partition"))
	} else if r.Bytes > 0 {
		text += fmt.Sprintf(", %s/s", display.Bytes(int64(r.Bytes)))
	}

	if d := r.Left(left.Copies, left.Bytes); d > 0 {
		text += fmt.Sprintf(", about %v left", d)
	}

	switch {
	case m.Paused:
		text += "; paused (to resume, run: kvd node resume)"
	case m.Waits != "" && r.copies == 0: // otherwise Waits only names the current transfer
		text += "; waiting: " + m.Waits
	}
	return text
}

// AwaitedNode returns advice on the first node that is down while moves are waiting, or "" if there
// is none.
func AwaitedNode(m *wire.ClusterMembers) string {
	for _, x := range m.Members {
		if m.Progress.Partitions > 0 && m.Waits != "" && x.Alive == "down" && x.State != "lost" {
			return fmt.Sprintf("%s is down. Partition moves that involve it resume when it is "+
				"back. If it is permanently lost, run: kvd node remove %[1]s --dead", x.ID)
		}
	}
	return ""
}

// StandbyNotice explains why the second node of a two-node cluster holds no partitions. It returns
// "" for any other cluster.
func StandbyNotice(m *wire.ClusterMembers) string {
	full := 0
	idle := ring.NodeID("")
	for _, x := range m.Members {
		if x.State != "full" && x.State != "joining" {
			continue
		}
		full++
		if x.Partitions == 0 {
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

// IsSettled reports whether no membership change or rebalance is in progress.
func IsSettled(m *wire.ClusterMembers) bool {
	for _, x := range m.Members {
		if x.State == "joining" || x.State == "leaving" || x.State == "lost" {
			return false
		}
	}
	return m.Progress.Partitions == 0
}

// CatchingUp returns the progress of each node that is still missing partitions. It omits NoQuorum,
// the list of the partitions in which the node does not count toward a quorum.
func (v *Cluster) CatchingUp() map[ring.NodeID]stats.CatchUp {
	all := map[ring.NodeID]stats.CatchUp{}
	for id, s := range v.Nodes {
		if s.Health != nil && s.Health.CatchUp.Missing > 0 {
			progress := s.Health.CatchUp
			progress.NoQuorum = nil
			all[id] = progress
		}
	}
	return all
}
