package linear

import (
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// missedAccepts stores a hint for each Paxos Accept that a peer has not acknowledged. Hinted
// handoff later sends that peer the key's record; see package repair. A leader forgets a proposal
// as soon as a majority has accepted it, so the remaining responses are awaited here. Each shard
// has one missedAccepts for all partitions that it leads. It reuses its memory, because every write
// passes through it.
type missedAccepts struct {
	id      uint64                     // operation ID; 0 while there are no accepts
	accepts []sentAccept               // the oldest first
	keys    []byte                     // the keys of the accepts, concatenated
	awaited map[acceptID]time.Duration // send times of the accepts without an acknowledgment
}

// acceptID identifies an Accept that was sent to one peer.
type acceptID struct {
	to   ring.NodeID
	part ring.Partition
	id   uint64
}

type sentAccept struct {
	acceptID
	keyBytes int
	at       time.Duration
}

const (
	hintCheckInterval = 100 * time.Millisecond
	// hintDelay is how long a connected peer has for its acknowledgment.
	hintDelay   = 2 * time.Second
	acceptBytes = 96 // memory of an accept, without its key
	// rejected replaces the send time of an accept that has had a negative response.
	rejected = env.Never
)

// awaitedBytes limits the memory of a shard's accepts. At the limit, the oldest ones get their
// hints early.
func awaitedBytes(e *env.Env) int { return min(e.Config.BackgroundBytes()/env.DataShards, 2<<20) }

func (ma *missedAccepts) bytes() int { return len(ma.keys) + acceptBytes*len(ma.accepts) }

// sent records that an Accept was sent to a peer.
func (ma *missedAccepts) sent(e *env.Env, to ring.NodeID, part ring.Partition, m *cas.Message) {
	id := acceptID{to, part, m.ID}
	if ma.id == 0 {
		ma.id = e.NewID()
		e.Begin(ma.id, ma)
		e.WakeAt(ma.id, e.Now.Since+hintCheckInterval)
	}

	// Over the limit, first remove what is acknowledged or due. If that frees too little, stop
	// waiting for the older half.
	if ma.bytes() > awaitedBytes(e) {
		ma.storeHints(e, e.Now.Since-hintDelay)
		if ma.bytes() > awaitedBytes(e)*3/4 {
			ma.storeHints(e, ma.accepts[len(ma.accepts)/2].at)
		}
	}

	ma.awaited[id] = e.Now.Since
	ma.accepts = append(ma.accepts, sentAccept{id, len(m.Key), e.Now.Since})
	ma.keys = append(ma.keys, m.Key...)
}

// responded handles the response to an Accept. An acceptor that is recovering (cas.NotWhole) needs
// no hint, because it will stream all records.
func (ma *missedAccepts) responded(e *env.Env, from ring.NodeID, part ring.Partition,
	m *cas.Message) {
	id := acceptID{from, part, m.ID}
	sent, isAwaited := ma.awaited[id]
	if isAwaited && sent != rejected {
		e.NoteLatency(from, verdict.Write, part, e.Now.Since-sent)
	}
	if m.Verdict == cas.Done || m.Verdict == cas.NotWhole {
		delete(ma.awaited, id)
	} else if isAwaited {
		ma.awaited[id] = rejected
	}
}

// Wake stores the hints that are due, and ends the operation when no accept remains.
func (ma *missedAccepts) Wake(e *env.Env) {
	ma.storeHints(e, e.Now.Since-hintDelay)
	if len(ma.accepts) > 0 {
		e.WakeAt(ma.id, e.Now.Since+hintCheckInterval)
		return
	}
	e.End(ma.id)
	ma.id = 0
}

// storeHints stores a hint for each unacknowledged accept that was sent no later than the given
// time, or whose connection has failed. It removes those accepts, and the acknowledged ones.
func (ma *missedAccepts) storeHints(e *env.Env, latest time.Duration) {
	var hints hintBatch
	accepts := ma.accepts
	keys := ma.keys
	ma.accepts = accepts[:0]
	ma.keys = keys[:0]

	for _, a := range accepts {
		key := keys[:a.keyBytes]
		keys = keys[a.keyBytes:]
		switch sent, isAwaited := ma.awaited[a.acceptID]; {
		case !isAwaited:
			// The peer has acknowledged it.

		case a.at > latest && e.Reachable(a.to) && e.Link(a.to).Since <= a.at:
			// Keep waiting. A very slow peer may not respond before the hint is stored, and would
			// then leave no sample for the detector of slow nodes. The time so far is therefore
			// recorded instead. To yield about one sample for each accept, that is done only while
			// its age is between two and three times hintCheckInterval.
			if age := e.Now.Since - sent; sent != rejected && age/hintCheckInterval == 2 {
				e.NoteLatency(a.to, verdict.Write, a.part, age)
			}
			ma.accepts = append(ma.accepts, a)
			ma.keys = append(ma.keys, key...)

		default:
			// A peer that has been away for too long gets no hints, and a full disk has no room for
			// them. Anti-entropy then repairs the record.
			delete(ma.awaited, a.acceptID)
			if e.Hintable(a.to) && !e.DiskOf(e.Self).LacksSpace() {
				hints.add(a.to.Number(), a.part, key)
			}
		}
	}

	for i, target := range hints.targets {
		e.Do(replica.StoreRecordHints(target, hints.entries[i]))
	}
}

// hintBatch collects the hints for each target.
type hintBatch struct {
	targets []uint32
	entries [][]replica.Entry // parallel to targets
	keys    replica.Arena
}

func (b *hintBatch) add(target uint32, part ring.Partition, key []byte) {
	i := slices.Index(b.targets, target)
	if i < 0 {
		i = len(b.targets)
		b.targets = append(b.targets, target)
		b.entries = append(b.entries, nil)
	}
	b.entries[i] = append(b.entries[i], replica.Entry{Part: part, Key: b.keys.Copy(key)})
}
