package sim

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"kvd/replication/internal/core"
	"kvd/replication/internal/dynamo/overwrite"
	"kvd/replication/internal/dynamo/quorum"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Checker records every write of a simulation and checks the invariants, which are named as in
// cmd/kvprove/guarantees.md.
//
// It observes the disk work of the nodes, and so also knows the writes that no client has heard of.
// A write is identified by its key and its dot, the unique number that its coordinator issued (see
// package version). From the causal context of each write it derives which earlier writes that one
// supersedes. In the end, every acknowledged write must be stored or superseded; see accounted.
type Checker struct {
	sim     *Cluster
	writes  map[string][]*issuedWrite // by key, in the order in which their dots were issued
	byDot   map[string]*issuedWrite   // by key and dot
	values  map[string]*issuedWrite   // by value, which is unique to a request
	Tokens  map[uint64][]*issuedWrite // by request token: one write, or the writes of a batch
	batches [][]*issuedWrite
	retimed map[uint64][]expiryChange // by request token
	chosen  map[[2]uint64]uint64      // hashes of the topologies, by generation and version
}

// issuedWrite is a write for which a dot was issued.
type issuedWrite struct {
	key       string
	dot       version.Dot
	stamp     version.Stamp
	made      time.Duration   // the simulated time of the write
	place     *ring.Placement // the coordinator's placement at that time
	tombstone bool
	value     string
	expires   uint64
	Acked     bool

	// changedExpiry has the expiry times that changes have given it, by their timestamps. A value
	// may be stored with one of them, but not with an earlier one than ackedExpiry.
	changedExpiry map[version.Stamp][]uint64
	ackedExpiry   version.Stamp

	// replier is the shard that responds to the client, or nil if the request was forwarded.
	replier *env.Env

	purgedEarly  bool // purged while no member that stores data had a correct clock
	fromDeadNode bool // made by a node declared dead: peers reject it, and the disk is wiped
	// followsUnknownCall is set if the application has itself repeated the write after an unknown
	// outcome. No node can relate the two calls.
	followsUnknownCall bool

	supersedes  []*issuedWrite           // the writes that it supersedes
	hintTargets map[ring.NodeID][]uint32 // the hint targets, by the node that stored the hint
}

func newChecker(s *Cluster) *Checker {
	return &Checker{sim: s, writes: map[string][]*issuedWrite{}, byDot: map[string]*issuedWrite{},
		values: map[string]*issuedWrite{}, Tokens: map[uint64][]*issuedWrite{},
		chosen: map[[2]uint64]uint64{}, retimed: map[uint64][]expiryChange{}}
}

// topology checks E1: nodes at the same generation and version have the same topology.
func (k *Checker) topology(n *Node) {
	at := [2]uint64{n.Core.Env.Generation(), n.Core.Env.Known.Version}
	hash := ring.KeyHash(n.Core.Env.Encoded)
	if other, isKnown := k.chosen[at]; isKnown && other != hash {
		k.sim.Failf("E1: %s disagrees with other nodes on topology version %d of generation %x",
			n.ID, at[1], at[0])
	}
	k.chosen[at] = hash
	for _, s := range n.Core.Shards {
		if n.shards != nil && s.Env.Topology != n.Core.Env.Topology {
			k.sim.Failf("E1: %s announces a topology that its shard %d does not have",
				n.ID, s.Env.Shard)
		}
	}
}

// wasPaused reports whether n was paused at any time after since.
func (k *Checker) wasPaused(n *Node, since time.Duration) bool {
	return n.Paused || n.resumed >= since
}

// beforeWork returns the object that an update of key is about to replace, for afterWork.
func (k *Checker) beforeWork(n *Node, w *replica.Work, key []byte) version.Object {
	if w.Kind != replica.WorkUpdate {
		return version.Object{}
	}
	return n.Disk.Live.Object(w.Part, key)
}

// afterWork records the writes for which w issued dots, and the writes that they supersede. old has
// the result of beforeWork for each key of w.
func (k *Checker) afterWork(n *Node, w *replica.Work, old []version.Object) {
	if w.Result.Err != nil {
		return
	}
	if w.Job == replica.JobPurgeExpired {
		k.checkPurged(n, w)
		return
	}

	var all []*issuedWrite
	for i := range old {
		if w.Kind == replica.WorkMerge && w.For == env.ForPut {
			k.recordSecondRound(w.KeyAt(i))
		}
		if w.ChangesExpiryAt != 0 {
			k.recordExpiryChange(n, w)
		} else if w.KeyAt(i).Result.Yielded {
			all = append(all, k.recordSecondRound(w.KeyAt(i)))
		} else if w.Kind == replica.WorkUpdate {
			all = append(all, k.recordWrite(n, w, w.KeyAt(i), old[i]))
		}
		if len(w.Targets) == 0 {
			continue
		}

		for _, x := range k.writes[string(w.KeyAt(i).Key)] {
			if w.KeyAt(i).Result.Object.Clock.Covers(x.dot) {
				x.hintTargets[n.ID] = append(x.hintTargets[n.ID], w.Targets...)
			}
		}
	}

	if token, ok := k.requestOf(n, w.ID); ok && len(all) > 0 {
		k.Tokens[token] = all
	}

	if origin, isWrite := quorum.WriteOrigin(n.operation(w.ID)); isWrite && origin.Node == "" {
		for _, x := range all {
			x.replier = n.Core.Shards[w.Shard].Env
		}
	}

	if len(all) > 1 && !k.sim.Setup.Bulk {
		k.batches = append(k.batches, all)
	}
}

// recordWrite records one write of w and checks S4: no dot is issued twice. The parameter one is
// the part of w for that key.
func (k *Checker) recordWrite(n *Node, w, one *replica.Work, old version.Object) *issuedWrite {
	key := string(one.Key)
	x := &issuedWrite{key: key, made: k.sim.Net.Now(), place: n.Core.Shards[w.Shard].Env.Place,
		tombstone: one.Tombstone, value: string(one.Value), stamp: one.Result.Object.MaxStamp(),
		expires: one.Expires, fromDeadNode: n.Lost, hintTargets: map[ring.NodeID][]uint32{}}
	known := old.Clock.Merge(one.Seen).Merge(one.Object.Clock)
	for _, d := range one.Result.Object.Clock {
		if d.Actor.Node() == n.ID.Number() && !known.Covers(d) {
			x.dot = d
		}
	}

	for _, s := range one.Result.Object.Siblings {
		if s.Dot == x.dot { // in a second round, it need not be the latest
			x.stamp = s.Stamp
		}
	}

	if x.dot.Seq == 0 {
		k.sim.Failf("S4: %s issued a dot that the clock of %s already covered", n.ID, key)
	}

	name := fmt.Sprint(key, x.dot)
	// Peers reject the writes of a node that was declared dead, so its dots may be issued again.
	if other := k.byDot[name]; other != nil && !other.fromDeadNode {
		k.sim.Failf("S4: dot %v of %s was issued twice", x.dot, key)
		return x
	}

	// A write supersedes what its causal context covers. A blind write also supersedes everything
	// that its coordinator stored for the key.
	seen := version.Context{Clock: one.Seen, Unread: one.Unread}
	if w.Blind {
		seen.Clock = old.Clock.Merge(seen.Clock)
	}

	for _, before := range k.writes[key] {
		if seen.Covers(before.dot) {
			x.supersedes = append(x.supersedes, before)
		}
	}

	k.writes[key] = append(k.writes[key], x)
	k.byDot[name] = x
	// Of the attempts of a write, the one that expires last limits what a read may return.
	if other := k.values[x.value]; !x.tombstone && (other == nil || other.expires <= x.expires) {
		k.values[x.value] = x
	}
	k.checkExpiryTime(n, x)
	return x
}

// recordSecondRound records the second round of a write without a causal context, in which it
// supersedes, under the same dot, values that its coordinator lacked (see package overwrite). Those
// must be older, or two writes could supersede each other, unless it has yielded to a third.
func (k *Checker) recordSecondRound(w *replica.Work) *issuedWrite {
	x := k.byDot[fmt.Sprint(string(w.Key), overwrite.Value(w.Object).Dot)]
	clock := w.Object.Clock.Merge(w.Seen)
	for _, y := range k.writes[x.key] {
		if (y.older(x) || (w.Result.Yielded && y != x)) && clock.Covers(y.dot) &&
			!slices.Contains(x.supersedes, y) {
			x.supersedes = append(x.supersedes, y)
		}
	}
	return x
}

// requestOf returns the token of the client request behind a coordinated write, which another node
// may have forwarded.
func (k *Checker) requestOf(n *Node, id uint64) (uint64, bool) {
	origin, isWrite := quorum.WriteOrigin(n.operation(id))
	if !isWrite || origin.Node == "" {
		return origin.Token, isWrite
	}
	other := k.sim.ByID[origin.Node]
	if !other.Up {
		return 0, false
	}
	from, ok := env.ForwardedFrom(other.operation(origin.Token))
	return from.Token, ok
}

// acknowledged checks S5: the write is durable on as many nodes as its consistency level requires.
func (k *Checker) acknowledged(key string, op *wire.Op, token uint64, a wire.Response) {
	if op.OnlyExpiry {
		k.acknowledgedExpiry(token)
		return
	}
	all := k.Tokens[token]
	if len(all) != 1+len(op.Others) {
		k.sim.Failf("%d writes with %s were acknowledged, but %d were made",
			1+len(op.Others), key, len(all))
	}
	for _, x := range all {
		k.acknowledgedOne(x, op, a)
	}
}

// acknowledgedOne is acknowledged for the write x of the request op. The response a names the nodes
// that have stored x. If partitions can move, s.Place may be outdated, so checkDurableQuorum
// applies instead.
func (k *Checker) acknowledgedOne(x *issuedWrite, op *wire.Op, a wire.Response) {
	s := k.sim
	key := x.key
	x.Acked = true
	if s.Setup.Moves {
		k.checkDurableQuorum(key, op, x)
		return
	}

	part := ring.PartitionOf([]byte(key))
	need, _ := op.Level.Need(s.Setup.Replicas)
	slices.Sort(a.Nodes)
	if len(slices.Compact(a.Nodes)) < need {
		s.Failf("S5: %v of %s at %v names %d nodes", x.dot, key, op.Level, len(a.Nodes))
	}

	k.checkFallbacksCount(key, x, a.Nodes)
	for _, number := range a.Nodes {
		m, ok := s.Place.ByNumber(number)
		if !ok {
			s.Failf("S5: there is no node %08x", number)
			return
		}
		n := s.ByID[m.ID]
		owner := s.Place.Owns(m.ID, part)
		if !owner && !op.Sloppy {
			s.Failf("S5: %s is not an owner of %s, and the write was not sloppy", m.ID, key)
		}
		if owner && !n.Wiped && !n.Disk.Durable.Object(part, []byte(key)).Clock.Covers(x.dot) {
			s.Failf("S5: %s does not hold %v of %s durably", m.ID, x.dot, key)
		}
	}
}

// checkFallbacksCount checks that an acknowledgment does not name a fallback replica together with
// all of its hint targets. The fallback deletes its copy once they have theirs, so it is not an
// additional replica.
func (k *Checker) checkFallbacksCount(key string, x *issuedWrite, named []uint32) {
	for id, owners := range x.hintTargets {
		// The copy on the node id counts as a replica if one of its hint targets is not named.
		counts := slices.ContainsFunc(owners, func(o uint32) bool {
			return !slices.Contains(named, o)
		})
		if !k.sim.Place.Owns(id, ring.PartitionOf([]byte(key))) &&
			slices.Contains(named, id.Number()) && !counts {
			k.sim.Failf("S5: the acknowledgment of %v of %s names the fallback %s "+
				"and all of its hint targets", x.dot, key, id)
		}
	}
}

// read checks S2: every value that a read returns was written to that key.
func (k *Checker) read(key string, a wire.Response) {
	for _, v := range a.Values {
		if x := k.values[string(v)]; x == nil || x.key != key {
			k.sim.Failf("S2: %s has the value %q, which was never written to it", key, v)
		}
	}
}

// older reports whether last-writer-wins discards x in favor of y.
func (x *issuedWrite) older(y *issuedWrite) bool {
	return cmp.Or(cmp.Compare(x.stamp, y.stamp), cmp.Compare(x.dot.Actor, y.dot.Actor),
		cmp.Compare(x.dot.Seq, y.dot.Seq)) < 0
}

// matches reports whether sib is the stored form of x. An expired value may have been emptied.
func (x *issuedWrite) matches(sib *version.Sibling) bool {
	hasValue := x.value == string(sib.Value) || sib.Emptied
	return hasValue && x.tombstone == sib.Tombstone && x.mayExpireAs(sib)
}

// hasValueOf reports whether x and y are different attempts to write the same value.
func (x *issuedWrite) hasValueOf(y *issuedWrite) bool {
	return x != y && !x.tombstone && x.value == y.value
}

// checkAttempts checks that an acknowledged write outranks its abandoned attempts, and that none of
// them is left. That does not hold for an application that repeats a write by itself, nor if the
// network duplicates a forwarded write later (Setup.Late) than a node remembers it
// (core.ServedFor). An attempt is an earlier send of the same value, which has a dot of its own.
// left has the writes that the replicas still store.
func (k *Checker) checkAttempts(x *issuedWrite, left []*issuedWrite) {
	if x.followsUnknownCall || k.sim.Setup.Late > core.ServedFor {
		return
	}
	for _, y := range k.writes[x.key] {
		if x.hasValueOf(y) && (x.stamp <= y.stamp || slices.Contains(left, y)) {
			k.sim.Failf("S3: the attempt %v of %s outranks or outlives the acknowledged %v",
				y.dot, x.key, x.dot)
		}
	}
}

// accounted returns the writes of key that are not lost: those in left, deletes and expired writes,
// which may have been purged, and all writes that one of these supersedes. Under last-writer-wins,
// a write supersedes every older write. A repeated write stands for its earlier attempts.
func (k *Checker) accounted(key string, left []*issuedWrite) map[*issuedWrite]bool {
	queue := slices.Clone(left)
	all := make(map[*issuedWrite]bool)
	for _, x := range k.writes[key] {
		mayBePurged := x.tombstone || x.purgedEarly || x.mayHaveExpired(k.sim)
		if mayBePurged && !slices.Contains(left, x) {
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
		for _, y := range k.writes[key] {
			if x.hasValueOf(y) && y.older(x) {
				queue = append(queue, y)
			}
		}

		if k.sim.Setup.LWW && (newest == nil || newest.older(x)) {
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

// Converged describes a remaining difference between the replicas, or returns "" if they have
// converged.
func (k *Checker) Converged() string {
	s := k.sim
	if left := s.Unsettled(); left != "" {
		return left
	}
	if left := s.atomics.divergence(s); left != "" {
		return left
	}

	for key := range k.writes {
		part := ring.PartitionOf([]byte(key))
		owners := s.Place.Owners(part)
		first := s.ByID[owners[0]].Disk.Live.Object(part, []byte(key))
		for _, id := range owners[1:] {
			o := s.ByID[id].Disk.Live.Object(part, []byte(key))
			if o.Digest() != first.Digest() {
				return fmt.Sprintf("S6: %s and %s differ in %s: %s and %s", owners[0], id, key,
					DescribeObject(first), DescribeObject(o))
			}
		}
	}

	for _, n := range s.Nodes {
		if n.IsSpare() || n.Lost {
			continue
		}
		for _, w := range n.Disk.Live {
			switch {
			case w.Key[0] == replica.HintPrefix && !s.Setup.Off.Hints,
				w.Key[0] == replica.RecordHintPrefix:
				return fmt.Sprintf("S8: %s still has the hint %x", n.ID, w.Key)
			case w.Key[0] == replica.DataPrefix &&
				!s.Place.Owns(n.ID, replica.DecodePartition(w.Key[1:])):
				return fmt.Sprintf("S8: %s still stores %x as a fallback replica", n.ID, w.Key)
			}
		}
	}

	return ""
}

// DescribeObject formats the siblings of an object for a failure message.
func DescribeObject(o version.Object) string {
	text := ""
	for _, x := range o.Siblings {
		value := fmt.Sprintf("%q", x.Value)
		if x.Tombstone {
			value = "deleted"
		}
		if x.Emptied {
			value = "expired"
		}
		text += fmt.Sprintf("[%x.%d:%d %s]",
			x.Dot.Actor.Node(), x.Dot.Actor.Incarnation(), x.Dot.Seq, value)
	}
	return text + fmt.Sprintf(" after %d actors", len(o.Clock))
}

// Final checks S1 and S3 on the stored data after the replicas have converged.
func (k *Checker) Final() {
	s := k.sim
	k.checkBatchAtomicity()
	keys := make([]string, 0, len(k.writes))
	for key := range k.writes {
		keys = append(keys, key)
	}

	slices.Sort(keys)
	for _, key := range keys {
		part := ring.PartitionOf([]byte(key))
		o := s.ByID[s.Place.Owners(part)[0]].Disk.Live.Object(part, []byte(key))
		var left []*issuedWrite
		for _, sib := range o.Siblings {
			x := k.byDot[fmt.Sprint(key, sib.Dot)]
			if x == nil || !x.matches(&sib) {
				s.Failf("S2: %s stores %v, which was never written", key, sib.Dot)
				return
			}
			left = append(left, x)
		}

		accounted := k.accounted(key, left)
		for _, x := range k.writes[key] {
			if !x.Acked {
				continue
			}

			k.checkAttempts(x, left)
			if !accounted[x] {
				s.Failf("S1: the acknowledged %v of %s (%q, deleted %v) is lost: "+
					"the replicas have %s", x.dot, key, x.value, x.tombstone, DescribeObject(o))
			}

			for _, y := range left {
				if y != x && !s.Setup.LWW && slices.Contains(x.supersedes, y) {
					s.Failf("S3: %v of %s is resurrected, although the acknowledged %v "+
						"superseded it", y.dot, key, x.dot)
				}
			}
		}
	}
}

// Trees checks that the Merkle trees of n match its stored objects.
func (k *Checker) Trees(n *Node) {
	made, corrupt := fixture.TreesOf(&simdisk.Disk{Live: n.Disk.Live}) // bypasses the object store
	for part := range ring.Partition(ring.Partitions) {
		got := n.Replica.Root(part)
		if got == replica.UnknownRoot || corrupt[part] {
			continue
		}

		want := made[part] // nil for an empty partition, whose root is 0
		isWrong := got != 0
		if want != nil {
			isWrong = got != want.Root()
		}
		if isWrong {
			k.sim.Failf("S6: the Merkle tree of partition %d at %s does not match its objects",
				part, n.ID)
		}
	}
}

// isStreaming reports whether any node is receiving a partition.
func (k *Checker) isStreaming() bool {
	isStream := func(op env.Operation) bool { return fmt.Sprintf("%T", op) == "*repair.pullOp" }
	return slices.ContainsFunc(k.sim.Nodes, func(n *Node) bool {
		return n.Up && slices.ContainsFunc(n.Operations(), isStream)
	})
}

// Idle checks S12 and S13: no request or operation remains in flight.
func (k *Checker) Idle() {
	// A repair write that was lost times out long after the faults, and can start catch-up streams.
	for end := k.sim.Net.Now() + 10*time.Second; k.isStreaming() && k.sim.Net.Now() < end; {
		k.sim.RunFor(time.Second)
	}

	var probes []env.Operation
	for _, n := range k.sim.Nodes {
		if !n.Up {
			continue
		}

		k.Trees(n)
		if n.Core.Env.Pending() != 0 || len(n.tokens) != 0 {
			k.sim.Failf("S13: %s has %d requests in flight, %d without a response",
				n.ID, n.Core.Env.Pending(), len(n.tokens))
		}

		for _, op := range n.Operations() {
			if fmt.Sprintf("%T", op) == "*env.probeOp" {
				probes = append(probes, op)
			} else {
				k.sim.Failf("S12: %s still has an operation of type %T", n.ID, op)
			}
		}
	}

	if len(probes) > 0 {
		k.probesEnd(probes)
	}
}

// probesEnd checks S12 for the failure detector. A leader election begins probes without any
// request, so a probe has leaked only if it outlasts its round trips.
func (k *Checker) probesEnd(probes []env.Operation) {
	k.sim.RunFor(time.Second)
	isOld := func(op env.Operation) bool { return slices.Contains(probes, op) }
	for _, n := range k.sim.Nodes {
		if n.Up && slices.ContainsFunc(n.Operations(), isOld) {
			k.sim.Failf("S12: %s does not stop probing a peer", n.ID)
		}
	}
}

// remainingTombstone describes a key that still has a tombstone, or returns "" if there is none.
func (k *Checker) remainingTombstone() string {
	keys := slices.Concat(slices.Collect(maps.Keys(k.writes)),
		slices.Collect(maps.Keys(k.sim.atomics.byKey)))
	for _, key := range keys {
		part := ring.PartitionOf([]byte(key))
		for _, id := range k.sim.Place.Owners(part) {
			if o := k.sim.ByID[id].Disk.Live.Object(part, []byte(key)); o.Deleted() {
				return fmt.Sprintf("%s at %s: %s", key, id, DescribeObject(o))
			}
		}
	}
	return ""
}
