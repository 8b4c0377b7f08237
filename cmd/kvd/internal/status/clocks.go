package status

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/display"
)

// ClockReading is the offset of a node's clock from that of this machine. Only differences between
// readings are used, so the clock of this machine does not matter.
type ClockReading struct{ Offset, Uncertainty time.Duration }

// ReadClock estimates the offset of a node's clock from one status request. sent and received are
// the local times of the request and the response, and theirs is the time that the node reported.
// The node is assumed to have read its clock halfway between the two.
func ReadClock(theirs, sent, received time.Time) ClockReading {
	uncertainty := received.Sub(sent) / 2
	return ClockReading{theirs.Sub(sent.Add(uncertainty)), uncertainty}
}

// maxClockSkew is the tolerance that the nodes apply among themselves.
const maxClockSkew = time.Second

// clockIssues reports nodes whose clocks disagree with the others. Nodes compare their clocks only
// once the cluster uses expiry, but last-writer-wins depends on them too, so the readings in Clocks
// are checked as well.
func (v *Cluster) clockIssues() (all []Issue) {
	readings := slices.SortedFunc(maps.Values(v.Clocks), func(a, b ClockReading) int {
		return cmp.Compare(a.Offset, b.Offset)
	})
	// A node that has itself detected a skew refuses writes with a TTL. Its own figure takes
	// precedence over the estimate from the readings.
	refusing := 0
	for _, m := range v.Ring.Members {
		var skew time.Duration
		if own, ok := v.Clocks[m.ID]; ok {
			median := readings[len(readings)/2]
			d := own.Offset - median.Offset
			if d.Abs() > maxClockSkew+own.Uncertainty+median.Uncertainty {
				skew = d
			}
		}

		if h := v.Health(m.ID); h != nil && h.ClockSkewSeconds != 0 {
			skew = time.Duration(h.ClockSkewSeconds * float64(time.Second))
			refusing++
		}
		if skew != 0 {
			all = append(all, clockIssue(string(m.ID), skew))
		}
	}

	if refusing > 0 && refusing == len(v.Ring.Members) {
		all = append(all, Issue{Critical, "", "no majority of the nodes agrees on the time, " +
			"so writes with a TTL are refused", "synchronize the clocks with NTP"})
	}
	return all
}

func clockIssue(name string, skew time.Duration) Issue {
	direction := "ahead of"
	if skew < 0 {
		direction = "behind"
	}
	return Issue{Warning, name, fmt.Sprintf("the clock of %s is %s %s the other nodes", name,
		display.Duration(skew.Abs()), direction), "synchronize the clock with NTP, because TTLs " +
		"and last-write-wins depend on it"}
}
