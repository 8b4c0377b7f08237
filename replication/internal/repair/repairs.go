package repair

import (
	"maps"
	"slices"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// Repairs streams the partitions that anti-entropy has found to differ. A partition has one source
// at a time, so what several replicas have is sent only once.
type Repairs struct {
	env     *env.Env
	streams *Streams
	catchUp *CatchUp

	// fills are the first streams of an empty disk. The others go first, because the reads of a
	// filled partition count only after it has been compared with the remaining replicas.
	todo, fills []peerPartition
	// pending has the queued and running partitions, and whether this node knows that it may have
	// missed writes of them.
	pending map[ring.Partition]bool
	running int                             // streams other than fills
	filled  map[ring.Partition]bool         // awaited partitions that have had a complete stream
	failed  map[peerPartition]time.Duration // when a stream may be tried again

	hintsUntil time.Duration // until when hints are expected
	// While the disk refuses writes, one stream probes it after exponentially growing pauses.
	pause, resumeAt time.Duration
}

const (
	// hintsPause is how long repairs wait after a peer has announced further hints.
	hintsPause = 2 * time.Second
	// faultyPause follows a storage error, which the next stream would probably meet again.
	faultyPause = 10 * time.Second
)

func (rp *Repairs) awaitHints() { rp.hintsUntil = rp.env.Now.Since + hintsPause }

func (rp *Repairs) awaitsHints() bool { return rp.env.Now.Since < rp.hintsUntil }

// isCatchingUp reports whether this node is receiving writes that it has missed.
func (rp *Repairs) isCatchingUp() bool {
	return rp.awaitsHints() || slices.Contains(slices.Collect(maps.Values(rp.pending)), true)
}

// add queues a repair, unless the partition has one already or must wait after a failure.
func (rp *Repairs) add(at peerPartition) (isAdded bool) {
	_, isPending := rp.pending[at.part]
	if isPending || rp.env.Now.Since < max(rp.failed[at], rp.resumeAt) {
		return false
	}
	delete(rp.failed, at)
	rp.pending[at.part] = rp.catchUp.isInDoubt(at)
	if len(rp.catchUp.awaited[at.part]) > 0 && !rp.filled[at.part] && rp.pause == 0 {
		rp.fills = append(rp.fills, at)
	} else {
		rp.todo = append(rp.todo, at)
	}
	return true
}

// tick starts streams up to the concurrency limit, of which it leaves half to fills and moves.
func (rp *Repairs) tick() {
	for len(rp.todo) > 0 && rp.streams.mayStart(false) &&
		(rp.running == 0 || rp.pause == 0 && rp.running < rp.streams.limit()/2) {
		at := rp.todo[0]
		rp.todo = rp.todo[1:]
		rp.start(at, false)
	}
	for len(rp.fills) > 0 && rp.streams.mayStart(true) {
		at := rp.fills[0]
		rp.fills = rp.fills[1:]
		rp.start(at, true)
	}
}

// isNeeded reports whether a queued repair should still run. If not, a later round decides again.
func (rp *Repairs) isNeeded(at peerPartition) bool {
	e := rp.env
	_, differs := rp.catchUp.antiEntropy.differs[at] // a change of the owners clears it too
	return differs && e.Reachable(at.peer) && e.Now.Since >= rp.resumeAt &&
		(!rp.awaitsHints() || len(rp.catchUp.awaited[at.part]) > 0)
}

func (rp *Repairs) start(at peerPartition, isFill bool) {
	if !rp.isNeeded(at) {
		delete(rp.pending, at.part)
		return
	}
	e := rp.env
	t := transfer{peer: at.peer, part: at.part, isNew: isFill}
	t.Flags = replica.ForRepair
	if e.Replica.CanVote(at.part) { // an acceptor takes no repairs until it has recovered
		t.Flags |= replica.WithRecords
	}
	if e.DiskOf(e.Self).LacksRoom() {
		t.Flags |= replica.OnlyDeletions
		t.isNew = false
	}
	if !t.isNew {
		rp.running++
	}
	began := e.Now.Since
	rp.streams.start(t, func(o outcome) { rp.ended(&t, began, o) })
}

func (rp *Repairs) ended(t *transfer, began time.Duration, o outcome) {
	at, now := peerPartition{t.peer, t.part}, rp.env.Now.Since
	delete(rp.pending, at.part)
	if !t.isNew {
		rp.running--
	}
	rp.catchUp.notePeerKeys(at.part, o.peerKeys)
	switch {
	case o.faulty == rp.env.Self && o.cause == env.AckFull:
		if now >= rp.resumeAt {
			rp.pause = min(max(2*rp.pause, minBackoff), maxBackoff)
			rp.resumeAt = now + rp.pause
		}
		return
	case o.faulty != "":
		rp.failed[at] = now + faultyPause
		return
	case o.hasAll:
		rp.filled[at.part] = true
		rp.catchUp.streamed(at, began, t.Flags.Has(replica.WithRecords))
	default:
		rp.failed[at] = now + failedPause
	}
	if o.hasWritten {
		rp.pause = 0
	}
}
