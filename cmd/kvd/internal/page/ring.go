package page

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/status"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// ringView is the membership of a cluster, formatted for the template. The page draws it as a ring
// in which each member has one arc, whose length is its part of all replicas.
type ringView struct {
	Count   string
	Summary string
	Members []memberView
	IsLong  bool // there are many members, so the rows are compact
	Facts   string
}

type memberView struct {
	ID, Addr string
	State    string // alive, suspect or down
	Note     string // see noteOf
	Share    string // percentage of all keys that the member stores
	Arc      string // the member's part of all replicas, as an SVG path
	Data     string // the size of the member's data
	Hints    string // the hints that this node has yet to deliver to the member
	Equal    string // see syncStatus
}

func makeRing(r *wire.Ring, m *wire.ClusterMembers) *ringView {
	v := &ringView{Count: count(float64(len(r.Members))), IsLong: len(r.Members) > 8}
	total := 0
	for i := range r.Members {
		total += r.Members[i].Partitions
	}

	states := map[string]int{}
	offset := 0.0
	for i := range r.Members {
		x := &r.Members[i]
		states[x.State]++
		part := float64(x.Partitions) / max(float64(total), 1)
		v.Members = append(v.Members, memberView{ID: string(x.ID), Addr: x.Addr,
			State: x.State, Note: noteOf(x, m),
			Share: share(float64(x.Partitions), ring.Partitions), Arc: arc(offset, offset+part),
			Data: dataOf(x.ID, m), Hints: pendingHints(x, r.Self), Equal: syncStatus(x, r.Self)})
		offset += part
	}

	v.Summary = "all alive"
	if down := states["down"]; down > 0 {
		v.Summary = fmt.Sprintf("%d down", down)
	} else if suspect := states["suspect"]; suspect > 0 {
		v.Summary = fmt.Sprintf("%d suspect", suspect)
	}
	v.Facts = describeCopies(r)
	if m != nil {
		v.Facts += describeSloppy(m.Settings.Sloppy())
	}
	return v
}

// describeCopies describes the current number of replicas, and the replication factor if that is
// higher.
func describeCopies(r *wire.Ring) string {
	fewest := status.FewestReplicas(r)
	text := "Each key has " + counted(uint64(fewest), "replica")
	if fewest < r.Replicas {
		text += fmt.Sprintf(", but the replication factor is %d", r.Replicas)
	}
	return text + "."
}

// describeSloppy returns a further sentence that names the sloppy buckets, or "" if there is none.
func describeSloppy(b ring.SloppyBuckets) string {
	names := strings.Join(slices.Sorted(maps.Keys(b.Named)), "/, ") + "/"
	if b.All {
		names = "all buckets that are not linearizable"
	} else if len(b.Named) == 0 {
		return ""
	}
	return " Quorums are sloppy in " + names + "."
}

// noteOf describes an unusual membership or connection state, or returns "".
func noteOf(x *wire.RingMember, m *wire.ClusterMembers) string {
	var notes []string
	if s := stateOf(x.ID, m); s != nil && s.State != "full" {
		notes = append(notes, s.State)
	}
	if x.State == "alive" && !x.Connected {
		notes = append(notes, "not connected")
	}
	return strings.Join(notes, ", ")
}

func stateOf(id ring.NodeID, m *wire.ClusterMembers) *wire.MemberState {
	if m != nil {
		for i := range m.Members {
			if m.Members[i].ID == id {
				return &m.Members[i]
			}
		}
	}
	return nil
}

func dataOf(id ring.NodeID, m *wire.ClusterMembers) string {
	if s := stateOf(id, m); s != nil {
		return size(float64(s.Bytes))
	}
	return "–"
}

func pendingHints(x *wire.RingMember, self ring.NodeID) string {
	if x.ID == self {
		return "–"
	}
	return count(float64(x.Hints))
}

// syncStatus describes when a member was last known to be in sync with this node.
func syncStatus(x *wire.RingMember, self ring.NodeID) string {
	const recent = time.Minute
	switch {
	case x.ID == self || x.Partitions == 0 || x.State == "down":
		return "–"
	case x.EqualSeconds == nil:
		return "catching up"
	}
	ago := time.Duration(*x.EqualSeconds * float64(time.Second))
	if ago < recent {
		return "in sync"
	}
	// The age is rounded up to two minutes, below which span could show it in seconds.
	return "in sync " + span(max(ago, 2*recent)) + " ago"
}

// arc returns the SVG path of a segment of the ring. from and to are fractions of a full circle.
func arc(from, to float64) string {
	const middle, radius, gap = 50.0, 42.0, 0.004
	if to-from > 1-gap { // a full circle, whose ends must differ, or SVG would draw nothing
		return "M50 8A42 42 0 1 1 49.99 8"
	}

	if to-from > 2*gap {
		from, to = from+gap, to-gap
	}
	if to <= from {
		return ""
	}

	at := func(offset float64) (x, y float64) {
		sin, cos := math.Sincos(2 * math.Pi * offset)
		return middle + radius*sin, middle - radius*cos
	}
	x0, y0 := at(from)
	x1, y1 := at(to)

	isLarge := 0
	if to-from > 0.5 {
		isLarge = 1
	}
	return fmt.Sprintf("M%.2f %.2fA42 42 0 %d 1 %.2f %.2f", x0, y0, isLarge, x1, y1)
}
