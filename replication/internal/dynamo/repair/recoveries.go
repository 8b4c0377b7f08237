package repair

import (
	"slices"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
)

// Recoveries copies Paxos records to this node while its acceptor recovers.
//
// In a linearizable bucket, each owner of a partition is a Paxos acceptor, and stores a record for
// each key. An acceptor that may have lost records, for example with its disk, must not vote until
// it has fetched the records of other owners. Package linear runs that recovery, and chooses the
// sources. It calls Fetch for one source after another, and Recoveries runs each fetch as a
// partition stream; see stream.go.
//
// These streams start before all others and carry only Paxos records, so that a vote does not wait
// for the data of other buckets.
type Recoveries struct {
	env     *env.Env
	streams *Streams
	reports Reports

	todo []env.RecordFetch // fetches that have not started, in the order in which they will
}

// Fetch queues a fetch.
//
// The first fetch of a recovery copies all records of its partition, and waits at the end of the
// queue. A fetch from a further source usually finds nothing to add, and completes the recovery. It
// therefore goes to the front.
func (rc *Recoveries) Fetch(f env.RecordFetch) {
	position := 0
	if f.IsFirst {
		position = len(rc.todo)
	}
	rc.todo = slices.Insert(rc.todo, position, f)
}

// tick starts queued fetches, up to the limit on concurrent streams.
func (rc *Recoveries) tick() {
	for len(rc.todo) > 0 && rc.streams.mayStart(rc.todo[0].IsFirst) {
		f := rc.todo[0]
		rc.todo = rc.todo[1:]
		rc.start(f)
	}
}

// start runs a fetch as a stream, and reports its outcome to f.Ended.
func (rc *Recoveries) start(f env.RecordFetch) {
	// While the fetch was queued, the source may have gone down, or the owners may have changed.
	if !rc.env.Reachable(f.Peer) || f.Epoch != rc.env.Place.EpochOf(f.Part) {
		const hasAll = false
		f.Ended(hasAll, f.Gen)
		return
	}

	t := transfer{peer: f.Peer, part: f.Part, isNew: f.IsFirst, isRecovery: true}
	t.Flags = replica.NoObjects | replica.WithRecords
	if f.LacksQuorum { // clients are waiting for this acceptor, so the stream is not throttled
		t.Flags |= replica.Urgent
	}

	// The purge generation of a partition increases whenever its tombstones are purged. Records
	// from before a purge could resurrect a deleted key, so all sources must have the same
	// generation. If this source has a later one, the stream fails, and the recovery is told that
	// generation.
	t.Gen = f.Gen
	rc.streams.start(t, func(o outcome) {
		if move := rc.env.Place.Move(f.Part); move != nil && move.Moving() {
			rc.reports.NoteFailed(f.Part, o.faulty) // the move waits for this vote
		}
		f.Ended(o.hasAll, max(o.peerGen, f.Gen))
	})
}
