package replication

import (
	"maps"
	"slices"
	"time"

	"kvd/replication/ring"
)

// During the copying phase of a move, the future owners stream the partition from the nodes that
// ring.Ownership.Duties names. After the move, the owners stream once more from the previous
// owners, to pick up late hints and in-doubt writes. A node reports each completed source
// (rebalance_report.go), which lets the move proceed.

// incomingMoves tracks the partitions that this node must stream during rebalancing.
type incomingMoves struct {
	epoch   uint64           // topology epoch for which the lists were made
	todo    []ring.Partition // not yet examined
	waiting []ring.Partition // no source is available
	next    time.Duration    // when waiting is examined again
	pulls   map[ring.Partition]*pullOp
	failed  map[resumeAt]time.Duration // when a failed source may be retried
	more    int                        // allowed streams beyond minPulls
}

// widen allows one more concurrent stream for each page from an unthrottled sender, and returns to
// the minimum when a sender is throttled. Whether it is throttled is unknown before its first page.
func (v *incomingMoves) widen(isFree bool) {
	if v.more++; !isFree {
		v.more = 0
	}
}

const (
	sourceRetryPause = 250 * time.Millisecond
	failedPause      = 2 * time.Second
)

// tickIncoming starts streams up to the concurrency limit.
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

// listIncoming lists the partitions that this node may have to stream, and cancels streams whose
// partition has other replicas by now. Data that has already been merged stays.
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
		// Finish this partition first, so that its move can proceed.
		v.todo = slices.Insert(v.todo, 0, part)
		if hasAll {
			c.hasCovered(part, from)
		} else {
			c.hasFailed(part, faulty)
			v.failed[resumeAt{from, part}] = c.now.Since + failedPause
		}
	})
}

// nextSource returns the node to stream a partition from next, or "" if none is available now.
// isDone reports that no source remains. Mandatory sources, such as departing owners, come first.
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

// soonest returns the responsive node with the lowest expected latency, or "" if there is none.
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

// isLost reports whether a node has been declared dead or is not a member.
func (c *Core) isLost(id ring.NodeID) bool {
	m, isMember := c.place.Member(id)
	return !isMember || m.State == ring.Lost
}

// pick returns a new slice of the nodes for which is returns true.
func pick(nodes []ring.NodeID, is func(ring.NodeID) bool) []ring.NodeID {
	return slices.DeleteFunc(slices.Clone(nodes), func(id ring.NodeID) bool { return !is(id) })
}
