package repair

import (
	"maps"
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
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
	reports Reports

	epoch   uint64                          // topology epoch for which the lists were made
	todo    []ring.Partition                // not yet examined
	waiting []ring.Partition                // no source is available
	next    time.Duration                   // when waiting is examined again
	pulls   map[ring.Partition]bool         // partitions with a running stream
	failed  map[peerPartition]time.Duration // when a failed source may be retried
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
		in.todo = append(in.todo, in.waiting...)
		in.waiting = nil
		in.next = env.Never
	}

	// A member reports once it has connected to this node. Until then its pages would be lost, and
	// this node could not tell whether it may ingest.
	if len(in.todo) > 0 && in.env.Now.Since < startupWait && !in.reports.AllSupport(0) {
		in.next = min(in.next, startupWait)
		return
	}

	for len(in.todo) > 0 && in.streams.mayStart(in.isNew(in.todo[0])) {
		part := in.todo[0]
		if in.lacksVote(part) && in.env.Stored < in.env.Place.Stamp(part) {
			return // storing the topology gives a new owner its vote
		}
		in.todo = in.todo[1:]
		switch from, isDone := in.nextSource(part); {
		case from != "" && !in.lacksVote(part):
			in.streamFrom(part, from)
		case !isDone:
			in.waiting = append(in.waiting, part)
			in.next = min(in.next, in.env.Now.Since+sourceRetryPause)
		}
	}
}

// takesRecords reports whether the streams of a partition include its Paxos records. A previous
// owner may have records that have been purged since.
func (in *Incoming) takesRecords(part ring.Partition) bool {
	move := in.env.Place.Move(part)
	return in.env.Level() >= ring.Linearizable && move != nil && move.Moving()
}

// lacksVote reports whether a stream must wait for the recovery of the acceptor, which would drop
// its records.
func (in *Incoming) lacksVote(part ring.Partition) bool {
	return in.takesRecords(part) && !in.env.Replica.CanVote(part)
}

// list lists the partitions that this node may have to stream.
func (in *Incoming) list() {
	in.streams.cancelStale()
	if in.pulls == nil {
		in.pulls = make(map[ring.Partition]bool)
		in.failed = make(map[peerPartition]time.Duration)
	}

	maps.DeleteFunc(in.failed, func(_ peerPartition, until time.Duration) bool {
		return until < in.env.Now.Since
	})
	in.epoch = in.env.Place.Epoch
	in.todo = nil
	in.waiting = nil
	in.next = env.Never

	for part := range ring.Partition(ring.Partitions) {
		if in.env.Place.Move(part) != nil && in.env.Place.Writes(in.env.Self, part) &&
			!in.pulls[part] {
			in.todo = append(in.todo, part)
		}
	}

	slices.SortStableFunc(in.todo, func(a, b ring.Partition) int { // lost replicas first
		e := in.env
		return e.Place.Move(b).Missing(e.IsLost) - e.Place.Move(a).Missing(e.IsLost)
	})
}

func (in *Incoming) streamFrom(part ring.Partition, from ring.NodeID) {
	t := transfer{peer: from, part: part, isNew: in.isNew(part)}
	if in.takesRecords(part) {
		t.Flags = replica.WithRecords
	}

	in.pulls[part] = true
	in.streams.start(t, func(o outcome) {
		delete(in.pulls, part)
		// Finish this partition first, so that its move can proceed.
		in.todo = slices.Insert(in.todo, 0, part)
		// The first linearizable bucket may have been created meanwhile.
		if o.hasAll && in.takesRecords(part) == t.Flags.Has(replica.WithRecords) {
			in.reports.NoteStreamed(part, from)
		} else {
			in.reports.NoteFailed(part, o.faulty)
			in.failed[peerPartition{from, part}] = in.env.Now.Since + failedPause
		}
	})
}

// nextSource returns the node to stream a partition from next, or "" if none is available now.
// isDone reports that no source remains. Mandatory sources, such as departing owners, come first.
func (in *Incoming) nextSource(part ring.Partition) (from ring.NodeID, isDone bool) {
	isPending := func(id ring.NodeID) bool {
		return !in.reports.HasStreamed(part, id) && !in.env.IsLost(id)
	}

	must := []ring.NodeID(nil)   // each of these is needed
	others := []ring.NodeID(nil) // only some of these are needed
	switch o := in.env.Place.Move(part); {
	case o == nil:
	// The move is complete.
	case o.Phase == ring.Copying:
		for _, d := range o.Duties(in.env.IsLost) {
			if d.Who != in.env.Self {
				continue
			}
			must = env.Pick(d.Whom, isPending)
			others = env.Pick(d.Others, isPending)
			if len(d.Others)-len(others) >= d.Least {
				others = nil
			}
		}
	case !o.Moving() && slices.Contains(o.From, in.env.Self): // after the move
		must = env.Pick(o.Left, isPending)
	}

	from = in.fastest(part, must)
	if from == "" {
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
