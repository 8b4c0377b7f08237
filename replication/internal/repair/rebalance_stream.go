package repair

import (
	"maps"
	"slices"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/ring"
)

// During the copying phase of a move, the future owners stream the partition from the nodes that
// ring.Ownership.Duties names. After the move, the owners stream once more from the previous
// owners, to pick up late hints and in-doubt writes. A node reports each completed source
// (topology.Reports), which lets the move proceed.

// Incoming tracks the partitions that this node must stream during rebalancing.
type Incoming struct {
	env     *env.Env
	streams *Streams
	linear  Linear
	reports Reports

	epoch   uint64           // topology epoch for which the lists were made
	todo    []ring.Partition // not yet examined
	waiting []ring.Partition // no source is available
	next    time.Duration    // when waiting is examined again
	pulls   map[ring.Partition]*pullOp
	failed  map[peerPartition]time.Duration // when a failed source may be retried
	more    int                             // allowed streams beyond minPulls
}

// adapt adjusts the number of active streams after p has received the page m. These streams share
// PullAhead, so their number grows only while one request suffices for a partition. It returns to
// the minimum when a sender is throttled, which is unknown before its first page.
func (in *Incoming) adapt(p *pullOp, m *env.Message) {
	switch {
	case m.Millis > 0:
		in.more = 0
	case !p.isNew:
	case p.atEnd:
		in.more = min(in.more+1, PullAhead/minPullBytes)
	case !p.awaits && len(m.Entries) > 0:
		in.more /= 2
	}
}

// mayStart reports whether the concurrency limits allow a stream of a partition. Most streams of
// partitions that are not new find equal Merkle roots, so they need no share of PullAhead. Streams
// that only wait for an ingestion do not count.
func (in *Incoming) mayStart(part ring.Partition) bool {
	st := in.streams
	most := min(max(st.ahead()/minPullBytes, minPulls), in.env.MaxTransfers())
	if len(in.pulls)-st.parked >= most {
		return false
	}
	return !in.isNew(part) || st.pulls < minPulls+in.more && !st.isQueueFull()
}

// isNew reports whether this node is about to stream a partition for the first time.
func (in *Incoming) isNew(part ring.Partition) bool {
	o := in.env.Place.Move(part)
	return o != nil && !slices.Contains(o.From, in.env.Self) && !in.reports.HasProgress(part)
}

const (
	sourceRetryPause = 250 * time.Millisecond
	failedPause      = 2 * time.Second
	startupWait      = time.Second // for the members to connect to this node
)

// tick starts streams up to the concurrency limit.
func (in *Incoming) tick() {
	if in.epoch != in.env.Place.Epoch {
		in.list()
	}
	if in.env.Now.Since >= in.next {
		in.todo, in.waiting, in.next = append(in.todo, in.waiting...), nil, env.Never
	}
	in.next = min(in.next, in.streams.tickIngest(len(in.todo) > 0))
	// A member reports once it has connected to this node. Until then its pages would be lost, and
	// this node could not tell whether it may ingest.
	if len(in.todo) > 0 && in.env.Now.Since < startupWait && !in.reports.AllSupport(0) {
		in.next = min(in.next, startupWait)
		return
	}
	if len(in.pulls) == 0 {
		in.more = 0
	}
	for len(in.todo) > 0 && in.mayStart(in.todo[0]) {
		part := in.todo[0]
		in.todo = in.todo[1:]
		switch from, isDone := in.nextSource(part); {
		case from != "":
			in.streamFrom(part, from)
		case !isDone:
			in.waiting = append(in.waiting, part)
			in.next = min(in.next, in.env.Now.Since+sourceRetryPause)
		}
	}
}

// list lists the partitions that this node may have to stream, and cancels streams whose
// partition has other replicas by now. Data that has already been merged stays.
func (in *Incoming) list() {
	for part := range ring.Partition(ring.Partitions) {
		if p := in.pulls[part]; p != nil && p.isStale(in.env) {
			p.end(in.env, false)
		}
	}
	if in.pulls == nil {
		in.pulls, in.failed = make(map[ring.Partition]*pullOp),
			make(map[peerPartition]time.Duration)
	}
	maps.DeleteFunc(in.failed, func(_ peerPartition, until time.Duration) bool {
		return until < in.env.Now.Since
	})
	in.epoch, in.todo, in.waiting, in.next = in.env.Place.Epoch, nil, nil, env.Never
	for part := range ring.Partition(ring.Partitions) {
		if in.env.Place.Move(part) != nil && in.env.Place.Writes(in.env.Self, part) &&
			in.pulls[part] == nil {
			in.todo = append(in.todo, part)
		}
	}
	slices.SortStableFunc(in.todo, func(a, b ring.Partition) int { // lost replicas first
		e := in.env
		return e.Place.Move(b).Missing(e.IsLost) - e.Place.Move(a).Missing(e.IsLost)
	})
}

func (in *Incoming) streamFrom(part ring.Partition, from ring.NodeID) {
	in.pulls[part] = in.pullMoving(from, part, func(hasAll bool) {
		faulty := in.pulls[part].faulty
		delete(in.pulls, part)
		// Finish this partition first, so that its move can proceed.
		in.todo = slices.Insert(in.todo, 0, part)
		if hasAll {
			in.reports.NoteStreamed(part, from)
		} else {
			in.reports.NoteFailed(part, faulty)
			in.failed[peerPartition{from, part}] = in.env.Now.Since + failedPause
		}
	})
}

// nextSource returns the node to stream a partition from next, or "" if none is available now.
// isDone reports that no source remains. Mandatory sources, such as departing owners, come first.
func (in *Incoming) nextSource(part ring.Partition) (from ring.NodeID, isDone bool) {
	isLeft := func(id ring.NodeID) bool {
		return !in.reports.HasStreamed(part, id) &&
			!in.env.IsLost(id)
	}
	must, others := []ring.NodeID(nil), []ring.NodeID(nil)
	switch o := in.env.Place.Move(part); {
	case o == nil:
	case o.Phase == ring.Copying:
		for _, d := range o.Duties(in.env.IsLost) {
			if d.Who != in.env.Self {
				continue
			}
			must = env.Pick(d.Whom, isLeft)
			if others = env.Pick(d.Others, isLeft); len(d.Others)-len(others) >= d.Least {
				others = nil
			}
		}
	case !o.Moving() && slices.Contains(o.From, in.env.Self):
		must = env.Pick(o.Left, isLeft)
	}
	if from = in.fastest(part, must); from == "" {
		from = in.fastest(part, others)
	}
	return from, len(must)+len(others) == 0
}

// fastest returns the responsive node with the lowest expected latency, or "" if there is none.
func (in *Incoming) fastest(part ring.Partition, nodes []ring.NodeID) (best ring.NodeID) {
	for _, id := range nodes {
		if !in.env.IsResponsive(id) || in.env.Now.Since < in.failed[peerPartition{id, part}] {
			continue
		}
		now := in.env.Now.Since
		if best == "" || in.env.Link(id).Cost(now) < in.env.Link(best).Cost(now) {
			best = id
		}
	}
	return best
}

// pullMoving is Streams.Pull for a partition that is moving to this node: it also fetches the Paxos
// records. From a previous owner it takes only ordinary objects, because that node may have records
// that have been purged since.
func (in *Incoming) pullMoving(from ring.NodeID, part ring.Partition, ended func(bool)) *pullOp {
	p := in.streams.pull(from, part, in.isNew(part), func(hasAll bool) {
		move := in.env.Place.Move(part)
		if !hasAll || in.env.Level() < ring.Linearizable || move == nil || !move.Moving() {
			ended(hasAll)
			return
		}
		in.linear.TransferRecords(from, part, ended)
	})
	p.source = in.env.SourceOf(from)
	return p
}
