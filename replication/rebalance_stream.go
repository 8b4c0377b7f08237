package replication

import (
	"maps"
	"slices"
	"time"

	"kvd/replication/ring"
)

// While a partition is being copied, those who are to hold it take in what others have of it:
// Ownership.Duties says who does and from whom. After the move its owners take in once more what
// those have who left it: late hints, writes in doubt. A node that has all that another one had
// reports that (rebalance_report.go), and the move goes on.

// incomingMoves is what this node has to take in.
type incomingMoves struct {
	epoch   uint64           // of the topology that the lists were made for
	todo    []ring.Partition // to be looked at
	waiting []ring.Partition // with nobody who could be asked
	next    time.Duration    // when these are looked at again
	pulls   map[ring.Partition]*pullOp
	failed  map[resumeAt]time.Duration // a node that is asked again after that
	more    int                        // pulls beyond minPulls that may go on
}

// widen has more pulls go on with each page from a node that has no limit, and few as soon as one
// has: before the first page nobody knows.
func (v *incomingMoves) widen(isFree bool) {
	if v.more++; !isFree {
		v.more = 0
	}
}

const (
	sourceRetryPause = 250 * time.Millisecond
	failedPause      = 2 * time.Second
)

// tickIncoming begins what is to be taken in, as much as there is room for.
func (c *Core) tickIncoming() {
	v := &c.incoming
	if v.epoch != c.place.Epoch {
		c.listIncoming()
	}
	if c.now.Since >= v.next {
		v.todo, v.waiting, v.next = append(v.todo, v.waiting...), nil, never
	}
	if len(v.pulls) == 0 {
		v.more = 0
	}
	most := max(min(minPulls+v.more, c.ahead()/minPullBytes), minPulls)
	for len(v.todo) > 0 && len(v.pulls) < most {
		part := v.todo[0]
		v.todo = v.todo[1:]
		switch from, isDone := c.nextSource(part); {
		case from != "":
			c.streamFrom(part, from)
		case !isDone:
			v.waiting = append(v.waiting, part)
			v.next = min(v.next, c.now.Since+sourceRetryPause)
		}
	}
}

// listIncoming lists the partitions that this node may have to take in, and ends what is under way
// for owners that are others by now. What was merged stays.
func (c *Core) listIncoming() {
	v := &c.incoming
	for part := range ring.Partition(ring.Partitions) {
		if p := v.pulls[part]; p != nil && p.isStale(c) {
			p.end(c, false)
		}
	}
	if v.pulls == nil {
		v.pulls, v.failed = make(map[ring.Partition]*pullOp), make(map[resumeAt]time.Duration)
	}
	maps.DeleteFunc(v.failed, func(_ resumeAt, until time.Duration) bool {
		return until < c.now.Since
	})
	v.epoch, v.todo, v.waiting, v.next = c.place.Epoch, nil, nil, never
	for part := range ring.Partition(ring.Partitions) {
		if c.place.Move(part) != nil && c.place.Writes(c.self, part) && v.pulls[part] == nil {
			v.todo = append(v.todo, part)
		}
	}
	slices.SortStableFunc(v.todo, func(a, b ring.Partition) int { // lost replicas first
		return c.place.Move(b).Missing(c.isLost) - c.place.Move(a).Missing(c.isLost)
	})
}

func (c *Core) streamFrom(part ring.Partition, from ring.NodeID) {
	v := &c.incoming
	v.pulls[part] = c.pullAll(from, part, func(c *Core, hasAll bool) {
		faulty := v.pulls[part].faulty
		delete(v.pulls, part)
		v.todo = slices.Insert(v.todo, 0, part) // one that is complete can go on
		if hasAll {
			c.hasCovered(part, from)
		} else {
			c.hasFailed(part, faulty)
			v.failed[resumeAt{from, part}] = c.now.Since + failedPause
		}
	})
}

// nextSource returns from whom to take in a partition next, "" if nobody can be asked now, and
// whether there is nobody left to ask. Who leaves has to be asked in any case, and so comes first.
func (c *Core) nextSource(part ring.Partition) (from ring.NodeID, isDone bool) {
	isLeft := func(id ring.NodeID) bool { return !c.covers(part, id) && !c.isLost(id) }
	must, others := []ring.NodeID(nil), []ring.NodeID(nil)
	switch o := c.place.Move(part); {
	case o == nil:
	case o.Phase == ring.Copying:
		for _, d := range o.Duties(c.isLost) {
			if d.Who != c.self {
				continue
			}
			must = pick(d.Whom, isLeft)
			if others = pick(d.Others, isLeft); len(d.Others)-len(others) >= d.Least {
				others = nil
			}
		}
	case !o.Moving() && slices.Contains(o.From, c.self):
		must = pick(o.Left, isLeft)
	}
	if from = c.soonest(part, must); from == "" {
		from = c.soonest(part, others)
	}
	return from, len(must)+len(others) == 0
}

// soonest returns the node that is likely to answer first, "" if none is.
func (c *Core) soonest(part ring.Partition, nodes []ring.NodeID) (best ring.NodeID) {
	for _, id := range nodes {
		if !c.isResponsive(id) || c.now.Since < c.incoming.failed[resumeAt{id, part}] {
			continue
		}
		if best == "" || c.link(id).cost(c.now.Since) < c.link(best).cost(c.now.Since) {
			best = id
		}
	}
	return best
}

// isLost reports whether a node was given up, or is no member.
func (c *Core) isLost(id ring.NodeID) bool {
	m, isMember := c.place.Member(id)
	return !isMember || m.State == ring.Lost
}

// pick returns the nodes of which something is true.
func pick(nodes []ring.NodeID, is func(ring.NodeID) bool) []ring.NodeID {
	return slices.DeleteFunc(slices.Clone(nodes), func(id ring.NodeID) bool { return !is(id) })
}
