package main

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"
)

// clockReading is the offset of a node's clock from that of this machine. Only differences between
// readings are used, so the clock of this machine does not matter.
type clockReading struct{ offset, uncertainty time.Duration }

// readClock evaluates a time that a node has read between sent and received.
func readClock(theirs, sent, received time.Time) clockReading {
	uncertainty := received.Sub(sent) / 2
	return clockReading{theirs.Sub(sent.Add(uncertainty)), uncertainty}
}

// maxClockSkew is the tolerance that the nodes apply among themselves.
const maxClockSkew = time.Second

// clockTroubles are nodes whose clocks disagree with the others. Nodes compare their clocks only
// once the cluster uses expiry, but last-writer-wins depends on them too, so the readings of this
// machine are checked as well.
func (v *clusterView) clockTroubles() (all []trouble) {
	readings := slices.SortedFunc(maps.Values(v.clocks), func(a, b clockReading) int {
		return cmp.Compare(a.offset, b.offset)
	})
	refusing := 0
	for _, m := range v.ring.Members {
		var skew time.Duration
		if own, ok := v.clocks[m.ID]; ok {
			median := readings[len(readings)/2]
			d := own.offset - median.offset
			if d.Abs() > maxClockSkew+own.uncertainty+median.uncertainty {
				skew = d
			}
		}
		if h := v.health(m.ID); h != nil && h.ClockSkewSeconds != 0 {
			skew = time.Duration(h.ClockSkewSeconds * float64(time.Second))
			refusing++
		}
		if skew != 0 {
			all = append(all, clockTrouble(string(m.ID), skew))
		}
	}
	if refusing > 0 && refusing == len(v.ring.Members) {
		all = append(all, trouble{critical, "", "no majority of the nodes agrees on the time, " +
			"so writes with a TTL are refused", "synchronize the clocks with NTP"})
	}
	return all
}

func clockTrouble(name string, skew time.Duration) trouble {
	direction := "ahead of"
	if skew < 0 {
		direction = "behind"
	}
	return trouble{warning, name, fmt.Sprintf("the clock of %s is %s %s the other nodes", name,
		short(skew.Abs()), direction), "synchronize the clock with NTP, because TTLs and " +
		"last-write-wins depend on it"}
}
