package replication

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/quorum"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// checker records every write of a simulation and checks the invariants, which are named as in
// docs/guarantees.md.
type checker struct {
	sim     *simulation
	writes  map[string][]*issuedWrite // by key, in the order in which their dots were issued
	byDot   map[string]*issuedWrite   // by key and dot
	values  map[string]*issuedWrite
	tokens  map[uint64][]*issuedWrite // by request: one write, or the writes of a batch
	batches [][]*issuedWrite
	chosen  map[[2]uint64]uint64 // hashes of the topologies, by generation and version
}

// issuedWrite is a write for which a dot was issued.
type issuedWrite struct {
	key          string
	dot          version.Dot
	stamp        version.Stamp
	made         time.Duration
	place        *ring.Placement // the coordinator's placement at that time
	tombstone    bool
	value        string
	expires      uint64
	acked        bool
	purgedEarly  bool                     // purged while no member that stores data had a correct clock
	fromDeadNode bool                     // made by a node declared dead: peers reject it, and the disk is wiped
	supersedes   []*issuedWrite           // the writes that it supersedes
	hintTargets  map[ring.NodeID][]uint32 // the hint targets, by the node that stored the hint
}

func newChecker(s *simulation) *checker {
	return &checker{sim: s, writes: map[string][]*issuedWrite{}, byDot: map[string]*issuedWrite{},
		values: map[string]*issuedWrite{}, tokens: map[uint64][]*issuedWrite{},
		chosen: map[[2]uint64]uint64{}}
}

// topology checks E1: nodes at the same generation and version have the same topology.
func (k *checker) topology(n *simNode) {
	at, hash := [2]uint64{n.core.env.Generation(), n.core.env.Known.Turn}, ring.KeyHash(n.core.env.Encoded)
	if other, isKnown := k.chosen[at]; isKnown && other != hash {
		k.sim.failf("E1: %s disagrees with other nodes on topology version %d of generation %x", n.id, at[1], at[0])
	}
	k.chosen[at] = hash
	for _, s := range n.core.shards {
		if n.shards != nil && s.env.Topology != n.core.env.Topology {
			k.sim.failf("E1: %s announces a topology that its shard %d does not have", n.id, s.env.Shard)
		}
	}
}

// wasPaused reports whether n was paused at any time after since.
func (k *checker) wasPaused(n *simNode, since time.Duration) bool {
	return n.paused || n.resumed >= since
}

func (k *checker) beforeWork(n *simNode, w *Work, key []byte) version.Object {
	if w.Kind != WorkUpdate {
		return version.Object{}
	}
	return n.disk.live.object(w.Part, key)
}

// afterWork records the writes for which w issued dots, and the writes that they supersede.
func (k *checker) afterWork(n *simNode, w *Work, old []version.Object) {
	if w.Result.Err != nil {
		return
	}
	if w.Kind == WorkEmpty {
		k.checkPurged(n, w)
		return
	}
	var all []*issuedWrite
	for i := range old {
		if w.Kind == WorkUpdate {
			all = append(all, k.recordWrite(n, w, w.KeyAt(i), old[i]))
		}
		if len(w.Targets) == 0 {
			continue
		}
		for _, x := range k.writes[string(w.KeyAt(i).Key)] {
			if w.KeyAt(i).Result.Object.Clock.Covers(x.dot) {
				x.hintTargets[n.id] = append(x.hintTargets[n.id], w.Targets...)
			}
		}
	}
	if token, ok := k.requestOf(n, w.ID); ok && len(all) > 0 {
		k.tokens[token] = all
	}
	if len(all) > 1 && !k.sim.setup.bulk {
		k.batches = append(k.batches, all)
	}
}

// recordWrite records one write of w and checks S4: no dot is issued twice.
func (k *checker) recordWrite(n *simNode, w, one *Work, old version.Object) *issuedWrite {
	key := string(one.Key)
	actor := version.MakeActor(n.id.Number(), n.replica.Incarnation())
	x := &issuedWrite{key: key, made: k.sim.net.Now(), place: n.core.shards[w.Shard].env.Place,
		tombstone: one.Tombstone, value: string(one.Value), stamp: one.Result.Object.MaxStamp(),
		expires: one.Expires, fromDeadNode: n.lost, hintTargets: map[ring.NodeID][]uint32{}}
	for _, d := range one.Result.Object.Clock {
		if d.Actor == actor {
			x.dot = d
		}
	}
	name := fmt.Sprint(key, x.dot)
	if other := k.byDot[name]; other != nil && !other.fromDeadNode {
		k.sim.failf("S4: dot %v of %s was issued twice", x.dot, key)
		return x
	}
	seen := one.Seen
	if w.Blind {
		seen = old.Clock.Merge(seen)
	}
	for _, before := range k.writes[key] {
		if seen.Covers(before.dot) {
			x.supersedes = append(x.supersedes, before)
		}
	}
	k.writes[key] = append(k.writes[key], x)
	k.byDot[name] = x
	if !x.tombstone {
		k.values[x.value] = x
	}
	k.checkExpiryTime(n, x)
	return x
}

// requestOf returns the token of the client request behind a coordinated write, which another node
// may have forwarded.
func (k *checker) requestOf(n *simNode, id uint64) (uint64, bool) {
	p := quorum.Inspect(n.operation(id))
	if !p.IsWrite || p.From.Node == "" {
		return p.From.Token, p.IsWrite
	}
	other := k.sim.byID[p.From.Node]
	if !other.up {
		return 0, false
	}
	from, ok := env.ForwardedFrom(other.operation(p.From.Token))
	return from.Token, ok
}

// acknowledged checks S5: the write is durable on as many nodes as its consistency level requires.
func (k *checker) acknowledged(key string, op *wire.Op, token uint64, a wire.Answer) {
	all := k.tokens[token]
	if len(all) != 1+len(op.Others) {
		k.sim.failf("%d writes with %s were acknowledged, but %d were made", 1+len(op.Others), key, len(all))
	}
	for _, x := range all {
		k.acknowledgedOne(x, op, a)
	}
}

func (k *checker) acknowledgedOne(x *issuedWrite, op *wire.Op, a wire.Answer) {
	s, key := k.sim, x.key
	x.acked = true
	if s.setup.moves {
		k.checkDurableQuorum(key, op, x)
		return
	}
	part := ring.PartitionOf([]byte(key))
	need, _ := op.Level.Need(s.setup.replicas)
	slices.Sort(a.Nodes)
	if len(slices.Compact(a.Nodes)) < need {
		s.failf("S5: %v of %s at %v names %d nodes", x.dot, key, op.Level, len(a.Nodes))
	}
	k.checkFallbacksCount(key, x, a.Nodes)
	for _, number := range a.Nodes {
		m, ok := s.place.ByNumber(number)
		if !ok {
			s.failf("S5: there is no node %08x", number)
			return
		}
		n := s.byID[m.ID]
		owner := s.place.Owns(m.ID, part)
		if !owner && op.Strict {
			s.failf("S5: %s is not an owner of %s, and the write was strict", m.ID, key)
		}
		if owner && !n.wiped && !n.disk.durable.object(part, []byte(key)).Clock.Covers(x.dot) {
			s.failf("S5: %s does not hold %v of %s durably", m.ID, x.dot, key)
		}
	}
}

// checkFallbacksCount checks that an acknowledgment does not name a fallback replica together with
// all of its hint targets. The fallback deletes its copy once they have theirs, so it is not an
// additional replica.
func (k *checker) checkFallbacksCount(key string, x *issuedWrite, named []uint32) {
	for id, owners := range x.hintTargets {
		counts := slices.ContainsFunc(owners, func(o uint32) bool { return !slices.Contains(named, o) })
		if !k.sim.place.Owns(id, ring.PartitionOf([]byte(key))) && slices.Contains(named, id.Number()) && !counts {
			k.sim.failf("S5: the acknowledgment of %v of %s names the fallback %s and all of its hint targets",
				x.dot, key, id)
		}
	}
}

// read checks S2: every value that a read returns was written to that key.
func (k *checker) read(key string, a wire.Answer) {
	for _, v := range a.Values {
		if x := k.values[string(v)]; x == nil || x.key != key {
			k.sim.failf("S2: %s has the value %q, which was never written to it", key, v)
		}
	}
}

// older reports whether last-writer-wins discards x in favor of y.
func (x *issuedWrite) older(y *issuedWrite) bool {
	return cmp.Or(cmp.Compare(x.stamp, y.stamp), cmp.Compare(x.dot.Actor, y.dot.Actor),
		cmp.Compare(x.dot.Seq, y.dot.Seq)) < 0
}

// accounted returns the writes of key that are not lost: those in left, deletes and expired writes,
// which may have been purged, and all writes that one of these supersedes. Under last-writer-wins,
// a write supersedes every older write.
func (k *checker) accounted(key string, left []*issuedWrite) map[*issuedWrite]bool {
	queue, all := slices.Clone(left), make(map[*issuedWrite]bool)
	for _, x := range k.writes[key] {
		if (x.tombstone || x.purgedEarly || k.sim.hasPassed(x.expires)) && !slices.Contains(left, x) {
			queue = append(queue, x)
		}
	}
	var newest *issuedWrite
	for len(queue) > 0 {
		x := queue[len(queue)-1]
		queue = queue[:len(queue)-1]
		if all[x] {
			continue
		}
		all[x] = true
		queue = append(queue, x.supersedes...)
		if k.sim.setup.lww && (newest == nil || newest.older(x)) {
			newest = x
			for _, y := range k.writes[key] {
				if y.older(x) {
					queue = append(queue, y)
				}
			}
		}
	}
	return all
}

// converged describes a remaining difference between the replicas, or returns "" if they have
// converged.
func (k *checker) converged() string {
	s := k.sim
	if left := s.unsettled(); left != "" {
		return left
	}
	if left := s.atomics.divergence(s); left != "" {
		return left
	}
	for key := range k.writes {
		part := ring.PartitionOf([]byte(key))
		owners := s.place.Owners(part)
		first := s.byID[owners[0]].disk.live.object(part, []byte(key))
		for _, id := range owners[1:] {
			o := s.byID[id].disk.live.object(part, []byte(key))
			if o.Digest() != first.Digest() {
				return fmt.Sprintf("S6: %s and %s differ in %s: %s and %s", owners[0], id, key,
					describeObject(first), describeObject(o))
			}
		}
	}
	for _, n := range s.nodes {
		if n.isSpare() || n.lost {
			continue
		}
		for _, w := range n.disk.live {
			switch {
			case w.key[0] == replica.HintPrefix && !s.setup.off.Hints:
				return fmt.Sprintf("S8: %s still has the hint %x", n.id, w.key)
			case w.key[0] == replica.DataPrefix && !s.place.Owns(n.id, replica.DecodePartition(w.key[1:])):
				return fmt.Sprintf("S8: %s still stores %x as a fallback replica", n.id, w.key)
			}
		}
	}
	return ""
}

func describeObject(o version.Object) string {
	text := ""
	for _, x := range o.Siblings {
		value := fmt.Sprintf("%q", x.Value)
		if x.Tombstone {
			value = "deleted"
		}
		if x.Emptied {
			value = "expired"
		}
		text += fmt.Sprintf("[%x.%d:%d %s]", x.Dot.Actor.Node(), x.Dot.Actor.Incarnation(), x.Dot.Seq, value)
	}
	return text + fmt.Sprintf(" after %d actors", len(o.Clock))
}

// final checks S1 and S3 on the stored data after the replicas have converged.
func (k *checker) final() {
	s := k.sim
	k.checkBatchAtomicity()
	keys := make([]string, 0, len(k.writes))
	for key := range k.writes {
		keys = append(keys, key)
	}
	slices.Sort(keys)
	for _, key := range keys {
		part := ring.PartitionOf([]byte(key))
		o := s.byID[s.place.Owners(part)[0]].disk.live.object(part, []byte(key))
		var left []*issuedWrite
		for _, sib := range o.Siblings {
			x := k.byDot[fmt.Sprint(key, sib.Dot)]
			if x == nil || x.value != string(sib.Value) && !sib.Emptied || x.tombstone != sib.Tombstone ||
				x.expires != sib.Expires {
				s.failf("S2: %s stores %v, which was never written", key, sib.Dot)
				return
			}
			left = append(left, x)
		}
		accounted := k.accounted(key, left)
		for _, x := range k.writes[key] {
			if !x.acked {
				continue
			}
			if !accounted[x] {
				s.failf("S1: the acknowledged %v of %s (%q, deleted %v) is lost: the replicas have %s",
					x.dot, key, x.value, x.tombstone, describeObject(o))
			}
			for _, y := range left {
				if y != x && !s.setup.lww && slices.Contains(x.supersedes, y) {
					s.failf("S3: %v of %s is resurrected, although the acknowledged %v superseded it",
						y.dot, key, x.dot)
				}
			}
		}
	}
}

// trees checks that the Merkle trees of n match its stored objects.
func (k *checker) trees(n *simNode) {
	made, corrupt := treesOf(&simDisk{live: n.disk.live}) // bypasses the object store
	for part := range ring.Partition(ring.Partitions) {
		got := n.replica.Root(part)
		if got == replica.UnknownRoot || corrupt[part] {
			continue
		}
		if want := made[part]; want == nil && got != 0 || want != nil && got != want.Root() {
			k.sim.failf("S6: the Merkle tree of partition %d at %s does not match its objects", part, n.id)
		}
	}
}

// treesOf builds the Merkle trees of the objects in s, and reports which partitions are corrupt.
func treesOf(s Store) (all map[ring.Partition]*ring.Tree, corrupt map[ring.Partition]bool) {
	all, corrupt = map[ring.Partition]*ring.Tree{}, map[ring.Partition]bool{}
	it := s.Iter(replica.ObjectKeys())
	for it.Next() {
		part, key, _ := replica.ObjectKey(it.Key())
		o, err := version.DecodeObject(it.Value())
		if err != nil {
			corrupt[part] = true
			continue
		}
		if all[part] == nil {
			all[part] = new(ring.Tree)
		}
		all[part].Update(ring.LeafOf(ring.KeyHash(key)), 0, replica.EntryHashOf(key, &o))
	}
	if err := it.Close(); err != nil {
		panic(err)
	}
	return all, corrupt
}

// isStreaming reports whether any node is receiving a partition.
func (k *checker) isStreaming() bool {
	isStream := func(op env.Operation) bool { return fmt.Sprintf("%T", op) == "*repair.pullOp" }
	return slices.ContainsFunc(k.sim.nodes, func(n *simNode) bool {
		return n.up && slices.ContainsFunc(n.operations(), isStream)
	})
}

// idle checks S12 and S13: no request or operation remains in flight.
func (k *checker) idle() {
	// A repair write that was lost times out long after the faults, and can start catch-up streams.
	for end := k.sim.net.Now() + 10*time.Second; k.isStreaming() && k.sim.net.Now() < end; {
		k.sim.net.Run(k.sim.net.Now() + time.Second)
	}
	for _, n := range k.sim.nodes {
		if !n.up {
			continue
		}
		k.trees(n)
		if n.core.env.Pending() != 0 || len(n.tokens) != 0 {
			k.sim.failf("S13: %s has %d requests in flight, %d without a response", n.id, n.core.env.Pending(),
				len(n.tokens))
		}
		for _, op := range n.operations() {
			k.sim.failf("S12: %s still has an operation of type %T", n.id, op)
		}
	}
}

// remainingTombstone describes a key that still has a tombstone, or returns "" if there is none.
func (k *checker) remainingTombstone() string {
	keys := slices.Concat(slices.Collect(maps.Keys(k.writes)), slices.Collect(maps.Keys(k.sim.atomics.byKey)))
	for _, key := range keys {
		part := ring.PartitionOf([]byte(key))
		for _, id := range k.sim.place.Owners(part) {
			if o := k.sim.byID[id].disk.live.object(part, []byte(key)); o.Deleted() {
				return fmt.Sprintf("%s at %s: %s", key, id, describeObject(o))
			}
		}
	}
	return ""
}
