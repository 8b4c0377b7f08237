package repair

import (
	"bytes"
	"encoding/binary"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// TombstoneGC performs tombstone garbage collection. A tombstone is purged when no node can
// resurrect the values that it covers: every owner durably has exactly this tombstone, no other
// node has data of the partition, and all nodes have been up for longer than a message can be in
// flight. These conditions are checked twice, CollectGrace apart. An owner may have sent an older
// value just before the first check; by the second, that message has arrived or is lost. The first
// owner of a partition runs the checks. They do not depend on wall clocks.
//
// A cache has a shorter grace period, because it evicts a key for each new one and would fill its
// disk with tombstones. A cache is linearizable, so its purge generation rejects late messages; see
// package cas. The period only has to outlast a scan, which would return a deleted value if it
// merged a page from before the first check with one from after the purge.
//
// The collector walks the tombstone index (see package replica) page by page. Each page is one
// round of requests to all nodes, which is the first check for some of its tombstones and the
// second for others. The scheduler of background work limits the load that the rounds cause.
type TombstoneGC struct {
	env *env.Env

	next      time.Duration // when to read a page
	nextCheck time.Duration // next check whether all nodes are up
	allUp     time.Duration // since when all nodes have been up; negative if they are not
	from      []byte        // index key of the next page; nil starts a new walk
	walk      time.Duration // when the next walk may begin
	began     time.Duration // start of the current round
	page      int           // tombstones per round; reduced while rounds time out
	busy      bool          // a page is being read
	round     *collectRound
}

// collectRound checks one page of tombstones with all nodes.
type collectRound struct {
	id      uint64
	part    ring.Partition
	entries []replica.Entry
	agreed  []int  // for each entry, the owners with an identical tombstone
	gen     uint64 // the owners' highest purge generation; see package cas
	waiting map[ring.NodeID]bool
}

const (
	MaxCollectPage        = 1024 // tombstones per round
	minCollectPage        = 16
	collectTimeout        = 5 * time.Second
	livenessCheckInterval = 200 * time.Millisecond
	// collectPause separates rounds. Each round costs a message to every member and a sync on every
	// owner, for which the scheduler of background work does not account.
	collectPause = 5 * time.Millisecond
	// cacheSpeedup divides CollectGrace for a cache, and CollectInterval while there is one. The
	// default grace period is then 75 seconds, and a request ends within a minute.
	cacheSpeedup = 8
)

func (gc *TombstoneGC) start() {
	gc.allUp, gc.next = -1, gc.env.Jitter(gc.env.Config.CollectInterval)
	gc.page = MaxCollectPage
	if gc.env.Off.Collect {
		gc.next, gc.nextCheck = env.Never, env.Never
	}
}

func (gc *TombstoneGC) tick() {
	if gc.nextCheck == 0 {
		gc.start()
	}
	if gc.env.Now.Since < min(gc.next, gc.nextCheck) {
		return
	}
	gc.nextCheck = gc.env.Now.Since + livenessCheckInterval
	if !gc.AllReachable() {
		gc.resetAllUp()
	} else if gc.allUp < 0 {
		gc.allUp = gc.env.Now.Since
	}
	if gc.round != nil && gc.env.Now.Since >= gc.began+collectTimeout {
		gc.page = max(gc.page/2, minCollectPage) // an owner may be throttled, or have a slow disk
		gc.endCollectRound()
	}
	if gc.env.Now.Since < gc.next {
		return
	}
	caches := gc.caches()
	interval, shortestGrace := gc.env.Config.CollectInterval, gc.env.Config.CollectGrace
	if len(caches) > 0 {
		interval /= cacheSpeedup
		shortestGrace /= cacheSpeedup
	}
	gc.next = gc.env.Now.Since + gc.env.Jitter(interval)
	if gc.busy || gc.round != nil || gc.allUp < 0 || gc.env.Now.Since < gc.allUp+shortestGrace {
		return
	}
	gc.busy = true
	if gc.from == nil {
		gc.walk = gc.next
	}
	gc.env.Do(&replica.Work{Kind: replica.WorkDeleted, For: env.ForCollect, Lower: gc.from,
		Limit: gc.page, Earliest: gc.allUp, Latest: gc.env.Now.Since - gc.env.Config.CollectGrace,
		Caches: caches, CacheLatest: gc.env.Now.Since - shortestGrace})
}

// caches returns the buckets that have the shorter grace period. There are none while rebalancing
// is paused, because an operator may then be taking checkpoints of one member after another, and
// relies on the full period. A backup does not rely on it, because at the feature level of caches
// the members take their checkpoints together.
func (gc *TombstoneGC) caches() ring.CacheBuckets {
	if t := gc.env.Topology; t != nil && !t.Paused {
		return t.Settings.Caches()
	}
	return nil
}

// endCollectRound ends the current round, and schedules the next page or the next walk.
func (gc *TombstoneGC) endCollectRound() {
	gc.round = nil
	gc.next = gc.env.Now.Since + collectPause
	if gc.from == nil {
		gc.next = max(gc.next, gc.walk)
	}
}

// resetAllUp restarts the period for which all nodes have been up, and abandons the current round.
func (gc *TombstoneGC) resetAllUp() { gc.allUp, gc.round = -1, nil }

// AllReachable reports whether all members are alive and connected.
func (gc *TombstoneGC) AllReachable() bool {
	if !gc.env.Members.AllAlive() {
		return false
	}
	for _, m := range gc.env.Place.Members {
		if l := gc.env.Links[m.ID]; l != nil && !l.Up {
			return false
		}
	}
	return true
}

func (gc *TombstoneGC) workDone(w *replica.Work) {
	switch w.Kind {
	case replica.WorkDeleted:
		gc.startCollectRound(w)
	case replica.WorkCheck:
		if w.Result.Err == nil && !w.Result.Durable {
			return
		}
		m := env.Message{Kind: env.MsgCollected, ID: w.ID, Part: w.Part,
			Ack: env.AckOf(w.Result.Err), Entries: w.Result.Entries, Body: appendGen(w.Result.Gen)}
		if w.Result.Any {
			m.Flags = env.FlagAny
		}
		if w.From == gc.env.Self {
			gc.collected(gc.env.Self, &m)
			return
		}
		gc.env.Send(w.From, env.ClassBulk, &m)
	case replica.WorkDrop:
		gc.env.Counts.Collected += uint64(len(w.Result.Entries))
	}
}

// startCollectRound sends a page of tombstones to the owners. All other members are asked only
// whether they have hints for the partition.
func (gc *TombstoneGC) startCollectRound(w *replica.Work) {
	gc.busy, gc.from = false, w.Lower
	if w.Result.Err != nil || len(w.Result.Entries) == 0 || gc.allUp != w.Earliest {
		gc.endCollectRound()
		return
	}
	if gc.hasDataOnNonOwners(w.Part) {
		gc.skipPartition(w.Part)
		return
	}
	r := &collectRound{id: gc.env.NewID(), part: w.Part, entries: w.Result.Entries,
		agreed: make([]int, len(w.Result.Entries)), waiting: make(map[ring.NodeID]bool)}
	gc.round, gc.began = r, gc.env.Now.Since
	for _, m := range gc.env.Place.Members {
		if m.State == ring.Lost {
			continue
		}
		r.waiting[m.ID] = true
		entries := r.entries
		if !gc.env.Place.Owns(m.ID, r.part) {
			entries = nil
		}
		if m.ID == gc.env.Self {
			gc.env.Do(&replica.Work{Kind: replica.WorkCheck, For: env.ForCollect, From: gc.env.Self,
				ID: r.id, Part: r.part, Entries: entries})
			continue
		}
		gc.env.Send(m.ID, env.ClassBulk, &env.Message{Kind: env.MsgCollect, ID: r.id, Part: r.part,
			Entries: entries})
	}
}

func (gc *TombstoneGC) message(from ring.NodeID, m *env.Message) {
	switch m.Kind {
	case env.MsgCollect:
		gc.env.Do(&replica.Work{Kind: replica.WorkCheck, For: env.ForCollect, From: from, ID: m.ID,
			Part: m.Part, Entries: cloneKeys(m.Entries)})
	case env.MsgCollected:
		gc.collected(from, m)
	case env.MsgPurge:
		if gc.env.Place.Owns(gc.env.Self, m.Part) && gc.env.Place.Owners(m.Part)[0] == from {
			gc.env.Do(&replica.Work{Kind: replica.WorkDrop, For: env.ForCollect, Part: m.Part,
				Entries: cloneKeys(m.Entries), Gen: genOf(m.Body)})
		}
	}
}

// cloneKeys copies entries and their keys out of a message.
func cloneKeys(entries []replica.Entry) []replica.Entry {
	all := make([]replica.Entry, 0, len(entries))
	for _, e := range entries {
		e.Key = append([]byte(nil), e.Key...)
		all = append(all, e)
	}
	return all
}

// hasDataOnNonOwners reports whether the partition is being copied to new owners, or a previous
// owner has yet to delete it. The owners will merge such data later.
func (gc *TombstoneGC) hasDataOnNonOwners(part ring.Partition) bool {
	move := gc.env.Place.Move(part)
	return move != nil && (move.Moving() || len(move.Left) > 0)
}

// appendGen and genOf encode and decode the purge generation of linearizable buckets in the
// messages of a round. Releases without such buckets neither write nor read it.
func appendGen(gen uint64) []byte {
	if gen == 0 {
		return nil
	}
	return binary.AppendUvarint(nil, gen)
}

func genOf(b []byte) uint64 {
	gen, _ := binary.Uvarint(b)
	return gen
}

// skipPartition ends the round, and continues the walk after the partition.
func (gc *TombstoneGC) skipPartition(part ring.Partition) {
	if next := replica.TombstoneKey(part+1, nil); gc.from != nil &&
		bytes.Compare(gc.from, next) < 0 {
		gc.from = next
	}
	gc.endCollectRound()
}

// collected handles a node's response. An error or a pending hint ends the round.
func (gc *TombstoneGC) collected(from ring.NodeID, m *env.Message) {
	r := gc.round
	if r == nil || r.id != m.ID || !r.waiting[from] {
		return
	}
	if m.Ack != env.AckOK || m.Flags&env.FlagAny != 0 {
		gc.skipPartition(r.part)
		return
	}
	delete(r.waiting, from)
	if gc.env.Place.Owns(from, r.part) {
		r.count(m.Entries)
		r.gen = max(r.gen, genOf(m.Body))
	}
	if len(r.waiting) > 0 {
		return
	}
	if len(r.entries) >= gc.page && gc.env.Now.Since < gc.began+collectTimeout/4 {
		gc.page = min(2*gc.page, MaxCollectPage)
	}
	gc.endCollectRound()
	gc.allAgreed(r)
}

// count tallies the tombstones that an owner has confirmed. They are in the order of the request.
func (r *collectRound) count(same []replica.Entry) {
	for i := range r.entries {
		if len(same) > 0 && bytes.Equal(r.entries[i].Key, same[0].Key) {
			r.agreed[i]++
			same = same[1:]
		}
	}
}

// allAgreed purges the tombstones that all owners have confirmed for the second time, and records
// the agreement on those that they have confirmed for the first time.
func (gc *TombstoneGC) allAgreed(r *collectRound) {
	owners := gc.env.Place.Owners(r.part)
	var first, second []replica.Entry
	for i, e := range r.entries {
		switch {
		case r.agreed[i] < len(owners):
		case e.Agreed:
			second = append(second, e)
		default:
			first = append(first, e)
		}
	}
	if len(first) > 0 {
		gc.env.Do(&replica.Work{Kind: replica.WorkAgreed, For: env.ForCollect, Part: r.part,
			Entries: first, Latest: gc.env.Now.Since})
	}
	if len(second) == 0 {
		return
	}
	for _, id := range owners {
		if id == gc.env.Self {
			gc.env.Do(&replica.Work{Kind: replica.WorkDrop, For: env.ForCollect, Part: r.part,
				Entries: second, Gen: r.gen + 1})
			continue
		}
		gc.env.Send(id, env.ClassBulk, &env.Message{Kind: env.MsgPurge, ID: r.id, Part: r.part,
			Entries: second, Body: appendGen(r.gen + 1)})
	}
}

// relist builds the tombstone index of a partition of which this node has become the first owner. A
// tombstone that is not indexed is never collected, so relist is retried until it succeeds.
func (gc *TombstoneGC) relist(part ring.Partition) {
	gc.env.Do(&replica.Work{Kind: replica.WorkRelist, For: env.ForRelist, Part: part})
}

// relistPause is the delay before a failed relist is retried.
const relistPause = time.Second

func (gc *TombstoneGC) relisted(w *replica.Work) {
	if w.Result.Err != nil {
		again := &relistOp{gc: gc, id: gc.env.NewID(), part: w.Part}
		gc.env.Begin(again.id, again)
		gc.env.WakeAt(again.id, gc.env.Now.Since+relistPause)
	}
}

// relistOp is the timer of such a retry.
type relistOp struct {
	gc   *TombstoneGC
	id   uint64
	part ring.Partition
}

func (o *relistOp) Wake(e *env.Env) {
	e.End(o.id)
	o.gc.relist(o.part)
}
