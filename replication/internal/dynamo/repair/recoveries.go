package repair

import (
	"slices"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
)

// Recoveries queues the streams of recovering acceptors. They precede all other streams and carry
// only Paxos records, so that a vote does not wait for the data of other buckets.
type Recoveries struct {
	env     *env.Env
	streams *Streams

	todo []env.RecordFetch
}

// Fetch queues a stream.
func (rc *Recoveries) Fetch(f env.RecordFetch) {
	at := 0 // a further source usually adds nothing, and completes the recovery
	if f.IsFirst {
		at = len(rc.todo)
	}
	rc.todo = slices.Insert(rc.todo, at, f)
}

// tick starts streams up to the concurrency limit.
func (rc *Recoveries) tick() {
	for len(rc.todo) > 0 && rc.streams.mayStart(rc.todo[0].IsFirst) {
		f := rc.todo[0]
		rc.todo = rc.todo[1:]
		if !rc.env.Reachable(f.Peer) || f.Epoch != rc.env.Place.Stamp(f.Part) {
			f.Ended(false, f.Gen)
			continue
		}
		t := transfer{peer: f.Peer, part: f.Part, isNew: f.IsFirst, isRecovery: true}
		t.Flags = replica.NoObjects | replica.WithRecords
		t.Gen = f.Gen
		if f.LacksQuorum {
			t.Flags |= replica.Urgent
		}
		rc.streams.start(t, func(o outcome) { f.Ended(o.hasAll, max(o.peerGen, f.Gen)) })
	}
}
