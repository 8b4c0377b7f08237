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

// checker knows everything that happened and says what must not have. The names S1 to S13 of the
// invariants are those of docs/guarantees.md.
type checker struct {
	sim     *simulation
	writes  map[string][]*simWritten // by key, in the order of their dots being given out
	byDot   map[string]*simWritten   // key and dot
	values  map[string]*simWritten
	tokens  map[uint64][]*simWritten // by request: one, or those of a batch
	batches [][]*simWritten
	chosen  map[[2]uint64]uint64 // hashes of the values of the register, by line and turn
}

// simWritten is a write that was given a dot.
type simWritten struct {
	key       string
	dot       version.Dot
	stamp     version.Stamp
	made      time.Duration
	place     *ring.Placement // by which its coordinator went then
	tombstone bool
	value     string
	expires   uint64
	acked     bool
	outcast   bool                     // by a node that was given up: nobody takes it, and the disk is emptied
	before    []*simWritten            // writes that it had seen
	kept      map[ring.NodeID][]uint32 // who has stood in, for which owners
}

func newChecker(s *simulation) *checker {
	return &checker{sim: s, writes: map[string][]*simWritten{}, byDot: map[string]*simWritten{},
		values: map[string]*simWritten{}, tokens: map[uint64][]*simWritten{},
		chosen: map[[2]uint64]uint64{}}
}

// topology checks E1: two nodes that know the same turn of a line know the same topology.
func (k *checker) topology(n *simNode) {
	at, hash := [2]uint64{n.core.env.Generation(), n.core.env.Known.Turn}, ring.KeyHash(n.core.env.Encoded)
	if other, isKnown := k.chosen[at]; isKnown && other != hash {
		k.sim.failf("E1: %s knows another turn %d of line %x than others", n.id, at[1], at[0])
	}
	k.chosen[at] = hash
}

// disturbed reports whether a node was held back since a moment.
func (k *checker) disturbed(n *simNode, since time.Duration) bool {
	return n.paused || n.resumed >= since
}

func (k *checker) beforeWork(n *simNode, w *Work, key []byte) version.Object {
	if w.Kind != WorkUpdate {
		return version.Object{}
	}
	return n.disk.live.object(w.Part, key)
}

// afterWork notes writes that were given dots, and what they had seen.
func (k *checker) afterWork(n *simNode, w *Work, old []version.Object) {
	if w.Result.Err != nil {
		return
	}
	if w.Kind == WorkEmpty {
		k.emptied(n, w)
		return
	}
	var all []*simWritten
	for i := range old {
		if w.Kind == WorkUpdate {
			all = append(all, k.written(n, w, w.KeyAt(i), old[i]))
		}
		if len(w.Targets) == 0 {
			continue
		}
		for _, x := range k.writes[string(w.KeyAt(i).Key)] {
			if w.KeyAt(i).Result.Object.Clock.Covers(x.dot) {
				x.kept[n.id] = append(x.kept[n.id], w.Targets...)
			}
		}
	}
	if token, ok := k.requestOf(n, w.ID); ok && len(all) > 0 {
		k.tokens[token] = all
	}
	if len(all) > 1 {
		k.batches = append(k.batches, all)
	}
}

// written notes one write of w. S4: no dot twice.
func (k *checker) written(n *simNode, w, one *Work, old version.Object) *simWritten {
	key := string(one.Key)
	actor := version.MakeActor(n.id.Number(), n.replica.Incarnation())
	x := &simWritten{key: key, made: k.sim.net.Now(), place: n.core.env.Place,
		tombstone: one.Tombstone, value: string(one.Value), stamp: one.Result.Object.MaxStamp(),
		expires: one.Expires, outcast: n.lost, kept: map[ring.NodeID][]uint32{}}
	for _, d := range one.Result.Object.Clock {
		if d.Actor == actor {
			x.dot = d
		}
	}
	name := fmt.Sprint(key, x.dot)
	if other := k.byDot[name]; other != nil && !other.outcast {
		k.sim.failf("S4: dot %v of %s was given out twice", x.dot, key)
		return x
	}
	seen := one.Seen
	if w.Blind {
		seen = old.Clock.Merge(seen)
	}
	for _, before := range k.writes[key] {
		if seen.Covers(before.dot) {
			x.before = append(x.before, before)
		}
	}
	k.writes[key] = append(k.writes[key], x)
	k.byDot[name] = x
	if !x.tombstone {
		k.values[x.value] = x
	}
	k.ends(n, x)
	return x
}

// requestOf finds the client's request behind a coordinated write, through a node that passed it
// on.
func (k *checker) requestOf(n *simNode, id uint64) (uint64, bool) {
	p := quorum.Inspect(n.core.env.Ops[id])
	if !p.IsWrite || p.From.Node == "" {
		return p.From.Token, p.IsWrite
	}
	other := k.sim.byID[p.From.Node]
	if !other.up {
		return 0, false
	}
	from, ok := env.ForwardedFrom(other.core.env.Ops[p.From.Token])
	return from.Token, ok
}

// acknowledged checks S5: as many nodes as were asked for hold the write durably.
func (k *checker) acknowledged(key string, op *wire.Op, token uint64, a wire.Answer) {
	all := k.tokens[token]
	if len(all) != 1+len(op.Others) {
		k.sim.failf("of %d writes with %s that were acknowledged %d were made", 1+len(op.Others), key, len(all))
	}
	for _, x := range all {
		k.acknowledgedOne(x, op, a)
	}
}

func (k *checker) acknowledgedOne(x *simWritten, op *wire.Op, a wire.Answer) {
	s, key := k.sim, x.key
	x.acked = true
	if s.setup.moves {
		k.holdsEverywhere(key, op, x)
		return
	}
	part := ring.PartitionOf([]byte(key))
	need, _ := op.Level.Need(s.setup.replicas)
	slices.Sort(a.Nodes)
	if len(slices.Compact(a.Nodes)) < need {
		s.failf("S5: %v of %s at %v names %d nodes", x.dot, key, op.Level, len(a.Nodes))
	}
	k.standInsCount(key, x, a.Nodes)
	for _, number := range a.Nodes {
		m, ok := s.place.ByNumber(number)
		if !ok {
			s.failf("S5: there is no node %08x", number)
			return
		}
		n := s.byID[m.ID]
		owner := s.place.Owns(m.ID, part)
		if !owner && op.Strict {
			s.failf("S5: %s is no owner of %s, and the write was strict", m.ID, key)
		}
		if owner && !n.wiped && !n.disk.durable.object(part, []byte(key)).Clock.Covers(x.dot) {
			s.failf("S5: %s does not hold %v of %s durably", m.ID, x.dot, key)
		}
	}
}

// standInsCount checks that nobody is named beside all whom he stood in for: he forgets his copy
// when they have theirs.
func (k *checker) standInsCount(key string, x *simWritten, named []uint32) {
	for id, owners := range x.kept {
		counts := slices.ContainsFunc(owners, func(o uint32) bool { return !slices.Contains(named, o) })
		if !k.sim.place.Owns(id, ring.PartitionOf([]byte(key))) && slices.Contains(named, id.Number()) && !counts {
			k.sim.failf("S5: %v of %s names %s, and all that it stood in for", x.dot, key, id)
		}
	}
}

// read checks S2: what is read was written.
func (k *checker) read(key string, a wire.Answer) {
	for _, v := range a.Values {
		if x := k.values[string(v)]; x == nil || x.key != key {
			k.sim.failf("S2: %s has the value %q, which nobody wrote to it", key, v)
		}
	}
}

// older reports whether lww drops the one write for the other.
func (x *simWritten) older(y *simWritten) bool {
	return cmp.Or(cmp.Compare(x.stamp, y.stamp), cmp.Compare(x.dot.Actor, y.dot.Actor),
		cmp.Compare(x.dot.Seq, y.dot.Seq)) < 0
}

// accounted returns the writes of a key that are there, were replaced by one that is, or were
// replaced by a tombstone that has been forgotten. For lww what was written later counts as if it
// had seen what was written before.
func (k *checker) accounted(key string, left []*simWritten) map[*simWritten]bool {
	queue, all := slices.Clone(left), make(map[*simWritten]bool)
	for _, x := range k.writes[key] {
		if (x.tombstone || k.sim.hasPassed(x.expires)) && !slices.Contains(left, x) {
			queue = append(queue, x)
		}
	}
	var newest *simWritten
	for len(queue) > 0 {
		x := queue[len(queue)-1]
		queue = queue[:len(queue)-1]
		if all[x] {
			continue
		}
		all[x] = true
		queue = append(queue, x.before...)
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

// converged returns what is still different between the replicas, "" when nothing is.
func (k *checker) converged() string {
	s := k.sim
	if left := s.unsettled(); left != "" {
		return left
	}
	if left := s.atomics.differ(s); left != "" {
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
				return fmt.Sprintf("S8: %s still keeps %x for somebody", n.id, w.key)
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

// final checks S1 and S3 on what is left when everything has converged.
func (k *checker) final() {
	s := k.sim
	k.whole()
	keys := make([]string, 0, len(k.writes))
	for key := range k.writes {
		keys = append(keys, key)
	}
	slices.Sort(keys)
	for _, key := range keys {
		part := ring.PartitionOf([]byte(key))
		o := s.byID[s.place.Owners(part)[0]].disk.live.object(part, []byte(key))
		var left []*simWritten
		for _, sib := range o.Siblings {
			x := k.byDot[fmt.Sprint(key, sib.Dot)]
			if x == nil || x.value != string(sib.Value) && !sib.Emptied || x.tombstone != sib.Tombstone ||
				x.expires != sib.Expires {
				s.failf("S2: %s holds %v, which nobody wrote", key, sib.Dot)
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
				s.failf("S1: the acknowledged %v of %s (%q, deleted %v) is lost: left is %s",
					x.dot, key, x.value, x.tombstone, describeObject(o))
			}
			for _, y := range left {
				if y != x && !s.setup.lww && slices.Contains(x.before, y) {
					s.failf("S3: %v of %s is back, which the acknowledged %v had replaced",
						y.dot, key, x.dot)
				}
			}
		}
	}
}

// trees checks that the trees of a node are those of what it has.
func (k *checker) trees(n *simNode) {
	made, damaged := treesOf(&simDisk{live: n.disk.live}) // wherever they are
	for part := range ring.Partition(ring.Partitions) {
		got := n.replica.Root(part)
		if got == replica.UnknownRoot || damaged[part] {
			continue
		}
		if want := made[part]; want == nil && got != 0 || want != nil && got != want.Root() {
			k.sim.failf("S6: the tree of partition %d at %s is not that of its objects", part, n.id)
		}
	}
}

// treesOf makes the trees of what a store has, and says which partitions cannot be read.
func treesOf(s Store) (all map[ring.Partition]*ring.Tree, damaged map[ring.Partition]bool) {
	all, damaged = map[ring.Partition]*ring.Tree{}, map[ring.Partition]bool{}
	it := s.Iter(replica.ObjectKeys())
	for it.Next() {
		part, key, _ := replica.ObjectKey(it.Key())
		o, err := version.DecodeObject(it.Value())
		if err != nil {
			damaged[part] = true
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
	return all, damaged
}

// idle checks that nothing is left under way: S12 and S13.
func (k *checker) idle() {
	for _, n := range k.sim.nodes {
		if !n.up {
			continue
		}
		k.trees(n)
		if n.core.env.Pending != 0 || len(n.tokens) != 0 {
			k.sim.failf("S13: %s has %d requests under way, %d unanswered", n.id, n.core.env.Pending,
				len(n.tokens))
		}
		for id, op := range n.core.env.Ops {
			k.sim.failf("S12: %s still has the operation %x, a %T", n.id, id, op)
		}
	}
}

// deletedLeft returns a key that still has a tombstone, "" when none has.
func (k *checker) deletedLeft() string {
	keys := slices.Concat(slices.Collect(maps.Keys(k.writes)), slices.Collect(maps.Keys(k.sim.atomics.of)))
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
