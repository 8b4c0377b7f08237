package repair

import (
	"bytes"
	"encoding/binary"
	"slices"
	"time"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// TombstoneGC performs tombstone garbage collection. A tombstone is purged when no node can
// resurrect the values that it covers: every owner durably has exactly this tombstone, and no other
// node has another version of the key. This is checked twice, CollectGrace apart. A node may have
// sent an older value just before the first check; by the second, that message has arrived or is
// lost. Nodes may restart between the checks, because what they have confirmed is durable. The
// first owner of a partition runs the checks. They do not depend on wall clocks.
//
// A check involves the nodes that can hold the key. For a linearizable key, these are the owners.
// For any other key, they are all members: each can be a fallback replica, and can even accept a
// write that no other node knows of, which only the tombstone would supersede.
//
// The time between the checks is the grace period. A cache bucket has a shorter one, because it
// evicts a key for each new one and would fill its disk with tombstones. That is safe because a
// cache is linearizable. Its messages carry a purge generation, a number of the partition that
// each purge raises (see package cas), by which late ones are rejected. The period then only has to
// outlast a scan, which would return a deleted value if it merged a page from before the first
// check with one from after the purge.
//
// The first owner keeps an index of its tombstones (see package replica), and walks through it page
// by page. Each page is one round of requests, which is the first check for some of its tombstones
// and the second for others. After a successful first check, the index records an agreement with
// its time. The scheduler of background work limits the load that the rounds cause.
type TombstoneGC struct {
	env *env.Env

	next      time.Duration // when to read a page
	nextCheck time.Duration // when to check which members are up
	from      []byte        // index key of the next page; nil starts a new walk
	walk      time.Duration // when the next walk may begin
	began     time.Duration // start of the current round
	page      int           // tombstones per round; reduced while rounds time out
	busy      bool          // a page is being read
	round     *collectRound

	// clock measures grace periods. It counts only the time for which this node has run, and
	// continues across restarts. The field holds its reading at the start of the node; see
	// readClock.
	clock   replica.GraceClock
	upSince map[ring.NodeID]time.Duration  // of the peers that are alive and connected
	lagging map[ring.Partition]ring.NodeID // see Tombstones.Lagging
	counter tombstoneCounter
}

// collectRound checks one page of tombstones with the nodes that can hold their keys.
type collectRound struct {
	id         uint64
	part       ring.Partition
	entries    []replica.Entry
	epoch      uint64        // of the partition
	confirmers []ring.NodeID // the nodes that must confirm each entry
	agreed     []int         // for each entry, how many of them have
	gen        uint64        // the owners' highest purge generation; see package cas
	waiting    map[ring.NodeID]bool
}

const (
	MaxCollectPage        = 1024 // tombstones per round
	minCollectPage        = 16
	collectTimeout        = 5 * time.Second
	livenessCheckInterval = 200 * time.Millisecond
	// collectPause separates rounds. Each round can cost a message to every member and a sync on
	// every owner, for which the scheduler of background work does not account.
	collectPause = 5 * time.Millisecond
	// cacheSpeedup divides CollectGrace for a cache, and CollectInterval while there is one. The
	// default grace period is then 75 seconds, and a request ends within a minute.
	cacheSpeedup = 8
	// A member takes part in checks after it has been up for CollectGrace/settleDivisor, 30 seconds
	// by default. One that was paused must first process the messages that it has buffered.
	settleDivisor = 20
)

func (gc *TombstoneGC) start() {
	gc.clock = gc.env.Replica.StartGraceClock(gc.env.Config.Disk)
	gc.upSince = make(map[ring.NodeID]time.Duration)
	gc.lagging = make(map[ring.Partition]ring.NodeID)
	gc.counter.next = time.Second // most Merkle trees are built by then
	gc.next = gc.env.Jitter(gc.env.Config.CollectInterval)
	gc.page = MaxCollectPage
	if gc.env.Off.Collect {
		gc.next = env.Never
		gc.nextCheck = env.Never
	}
}

// tick ends a round that has timed out, and reads the next page of tombstones when it is due.
func (gc *TombstoneGC) tick() {
	if gc.nextCheck == 0 { // the first tick
		gc.start()
	}
	if gc.env.Now.Since < min(gc.next, gc.nextCheck) {
		return
	}

	gc.nextCheck = gc.env.Now.Since + livenessCheckInterval
	gc.ObserveMembers()
	gc.counter.tick(gc.env, gc.reindex)
	if gc.round != nil && gc.env.Now.Since >= gc.began+collectTimeout {
		gc.page = max(gc.page/2, minCollectPage) // an owner may be throttled, or have a slow disk
		gc.endCollectRound()
	}
	if gc.env.Now.Since < gc.next {
		return
	}

	caches := gc.caches()
	interval := gc.env.Config.CollectInterval
	shortestGrace := gc.env.Config.CollectGrace
	if len(caches) > 0 {
		interval /= cacheSpeedup
		shortestGrace /= cacheSpeedup
	}

	gc.next = gc.env.Now.Since + gc.env.Jitter(interval)
	if gc.busy || gc.round != nil {
		return
	}

	clock := gc.readClock()
	if gc.from == nil { // a new walk begins
		gc.walk = gc.next
		// Store the clock, so that a restart does not reset the grace periods.
		if gc.counter.hasTombstones() {
			gc.env.Do(replica.NewJob("save grace clock", clock.Save, nil))
		}
	}

	scan := &replica.TombstoneScan{From: gc.from, Limit: gc.page, Caches: caches,
		Latest:      clock.Reading - gc.env.Config.CollectGrace,
		CacheLatest: clock.Reading - shortestGrace}
	for _, id := range gc.membersWhere(gc.isUnavailable) {
		scan.Unavailable = append(scan.Unavailable, id.Number())
	}
	gc.busy = true
	gc.env.Do(replica.ScanTombstones(scan, func(due []replica.Entry, err error) {
		gc.busy = false
		gc.from = scan.From
		if err != nil || len(due) == 0 {
			gc.endCollectRound()
			return
		}
		gc.startCollectRound(due[0].Part, due)
	}))
}

// readClock returns the grace clock with its current reading.
func (gc *TombstoneGC) readClock() replica.GraceClock {
	clock := gc.clock
	clock.Reading += gc.env.Now.Since
	return clock
}

// caches returns the buckets that have the shorter grace period. There are none while rebalancing
// is paused. An operator may then be taking checkpoints of one member after another, and relies on
// no tombstone being purged within the full period. The built-in backup does not rely on that: in a
// cluster that supports caches, the members take their checkpoints together.
func (gc *TombstoneGC) caches() ring.CacheBuckets {
	if t := gc.env.Topology; !t.Paused {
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

// abandonRound gives up the current round without a result. It is called when a connection has
// ended, because a response may be lost, and when a member has joined that the round has not
// queried.
func (gc *TombstoneGC) abandonRound() { gc.round = nil }

// ObserveMembers records since when each peer has been alive and connected.
func (gc *TombstoneGC) ObserveMembers() {
	for id, l := range gc.env.Links {
		since, wasUp := gc.upSince[id]
		if !l.Up || gc.env.Liveness(id) != gossip.Alive {
			delete(gc.upSince, id)
		} else if !wasUp || since < l.Since {
			gc.upSince[id] = gc.env.Now.Since
		}
	}
}

// isUnavailable reports whether a member cannot take part in a check.
func (gc *TombstoneGC) isUnavailable(id ring.NodeID) bool {
	since, isUp := gc.upSince[id]
	return id != gc.env.Self &&
		(!isUp || gc.env.Now.Since < since+gc.env.Config.CollectGrace/settleDivisor)
}

// membersWhere returns the members that match and have not been declared dead.
func (gc *TombstoneGC) membersWhere(matches func(ring.NodeID) bool) (ids []ring.NodeID) {
	for _, m := range gc.env.Place.Members {
		if m.State != ring.Lost && matches(m.ID) {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// startCollectRound sends a page of tombstones to the owners. Other members that can hold the keys
// are first asked only whether they have hints for the partition.
func (gc *TombstoneGC) startCollectRound(part ring.Partition, due []replica.Entry) {
	// isSloppy: a key of the page is not linearizable, so any member may be its fallback replica.
	isSloppy := slices.ContainsFunc(due, func(e replica.Entry) bool {
		return gc.env.Replica.Policy(e.Key) != version.Linearizable
	})
	isOwner := func(id ring.NodeID) bool { return gc.env.Place.Owns(id, part) }
	nodes := gc.membersWhere(func(id ring.NodeID) bool { return isSloppy || isOwner(id) })
	if gc.hasDataOnNonOwners(part) || slices.ContainsFunc(nodes, gc.isUnavailable) {
		gc.skipPartition(part)
		return
	}

	r := &collectRound{id: gc.env.NewID(), part: part, entries: due,
		epoch: gc.env.Place.EpochOf(part), confirmers: slices.Clone(gc.env.Place.Owners(part)),
		agreed: make([]int, len(due)), waiting: make(map[ring.NodeID]bool)}
	gc.round = r
	gc.began = gc.env.Now.Since
	delete(gc.lagging, r.part)
	for _, id := range nodes {
		gc.query(r, id)
	}
}

// query sends a round's request to one node. It has the tombstones only if the node must confirm
// them.
func (gc *TombstoneGC) query(r *collectRound, id ring.NodeID) {
	r.waiting[id] = true
	var entries []replica.Entry
	if slices.Contains(r.confirmers, id) {
		entries = r.entries
	}
	if id == gc.env.Self {
		gc.check(id, r.id, r.part, entries)
		return
	}
	gc.env.Send(id, env.ClassBulk, &env.Message{Kind: env.MsgCollect, ID: r.id, Part: r.part,
		Entries: entries})
}

// message handles a request to check tombstones, its response, or an order to purge them. Only the
// first owner of the partition may give that order.
func (gc *TombstoneGC) message(from ring.NodeID, m *env.Message) {
	switch m.Kind {
	case env.MsgCollect:
		gc.check(from, m.ID, m.Part, cloneKeys(m.Entries))
	case env.MsgCollected:
		gc.collected(from, m)
	case env.MsgPurge:
		if gc.env.Place.Owns(gc.env.Self, m.Part) && gc.env.Place.Owners(m.Part)[0] == from {
			gc.purge(m.Part, cloneKeys(m.Entries), genOf(m.Body))
		}
	}
}

// check does this node's part of a round, and responds to the node that runs it.
func (gc *TombstoneGC) check(from ring.NodeID, round uint64, part ring.Partition,
	tombstones []replica.Entry) {
	gc.env.Do(replica.CheckTombstones(part, tombstones, func(c replica.Confirmation, err error) {
		m := env.Message{Kind: env.MsgCollected, ID: round, Part: part, Ack: env.AckOf(err),
			Entries: c.Entries, Body: appendGen(c.Gen)}
		// The recorded disk may return with the values, or with hints for them. A node that must
		// confirm and reports hints ends the round.
		if c.HasHints || gc.env.HasUnrecordedDisk() {
			m.Flags = env.FlagAny
		}
		if from == gc.env.Self {
			gc.collected(from, &m)
			return
		}
		gc.env.Send(from, env.ClassBulk, &m)
	}))
}

func (gc *TombstoneGC) purge(part ring.Partition, tombstones []replica.Entry, gen uint64) {
	gc.env.Do(replica.PurgeTombstones(part, tombstones, gen, func(purged int) {
		gc.env.Counts.Collected += uint64(purged)
	}))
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

// collected handles a node's response. A node that is not an owner was asked only whether it has
// hints. If so, it is a fallback replica, and is queried again about each key. If a node that must
// confirm the keys reports hints, that ends the round, as an error does.
func (gc *TombstoneGC) collected(from ring.NodeID, m *env.Message) {
	r := gc.round
	if r == nil || r.id != m.ID || !r.waiting[from] {
		return
	}

	mustConfirm := slices.Contains(r.confirmers, from)
	hasHints := m.Flags&env.FlagAny != 0
	if hasHints && !mustConfirm {
		r.confirmers = append(r.confirmers, from)
		gc.query(r, from)
		return
	}

	hasFailed := m.Ack != env.AckOK || hasHints
	if hasFailed || (mustConfirm && len(m.Entries) == 0) {
		gc.lagging[r.part] = from
	}
	if hasFailed || r.epoch != gc.env.Place.EpochOf(r.part) {
		gc.skipPartition(r.part)
		return
	}

	delete(r.waiting, from)
	if mustConfirm {
		r.count(m.Entries)
	}
	if gc.env.Place.Owns(from, r.part) {
		r.gen = max(r.gen, genOf(m.Body))
	}
	if len(r.waiting) > 0 {
		return
	}

	// All nodes have responded. If a full page was checked quickly, the next may be larger.
	if len(r.entries) >= gc.page && gc.env.Now.Since < gc.began+collectTimeout/4 {
		gc.page = min(2*gc.page, MaxCollectPage)
	}
	gc.endCollectRound()
	gc.applyChecks(r)
}

// count tallies the tombstones that a node has confirmed. They are listed in same, in the order of
// the request.
func (r *collectRound) count(same []replica.Entry) {
	for i := range r.entries {
		if len(same) > 0 && bytes.Equal(r.entries[i].Key, same[0].Key) {
			r.agreed[i]++
			same = same[1:]
		}
	}
}

// applyChecks purges the tombstones that all nodes have confirmed for the second time, and records
// the agreement on those that they have confirmed for the first time. A failed second check revokes
// the agreement, because an older value may be in flight again.
func (gc *TombstoneGC) applyChecks(r *collectRound) {
	owners := gc.env.Place.Owners(r.part)
	var toRecord, toPurge []replica.Entry
	for i, e := range r.entries {
		switch {
		case r.agreed[i] < len(r.confirmers): // not confirmed by all
			if e.Agreed {
				toRecord = append(toRecord, replica.Entry{Key: e.Key}) // revokes the agreement
			}
		case e.Agreed: // the second check
			toPurge = append(toPurge, e)
		default: // the first check
			toRecord = append(toRecord, e)
		}
	}

	if len(toRecord) > 0 {
		gc.env.Do(replica.RecordAgreement(r.part, toRecord, gc.readClock().Reading))
	}
	if len(toPurge) == 0 {
		return
	}

	for _, id := range owners {
		if id == gc.env.Self {
			gc.purge(r.part, toPurge, r.gen+1)
			continue
		}
		gc.env.Send(id, env.ClassBulk, &env.Message{Kind: env.MsgPurge, ID: r.id, Part: r.part,
			Entries: toPurge, Body: appendGen(r.gen + 1)})
	}
}

// reindex builds the tombstone index of a partition of which this node has become the first owner,
// or whose entries did not fit on the disk.
func (gc *TombstoneGC) reindex(part ring.Partition) {
	gc.env.Replica.ExpectReindex(part)
	gc.relist(part)
}

// relist makes one attempt to build the index for reindex. A tombstone that is not indexed is never
// collected, so the attempt is repeated until it succeeds.
func (gc *TombstoneGC) relist(part ring.Partition) {
	gc.env.Do(replica.ReindexTombstones(part, func(err error) {
		if err != nil {
			again := &relistOp{gc: gc, id: gc.env.NewID(), part: part}
			gc.env.Begin(again.id, again)
			gc.env.WakeAt(again.id, gc.env.Now.Since+relistPause)
		}
	}))
}

// relistPause is the delay before a failed relist is retried.
const relistPause = time.Second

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
