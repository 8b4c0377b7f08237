package sim

import (
	"bytes"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/feed"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file checks the change feed. A Watcher follows the feed of the simulated cluster, and
// applies its events to a copy of the data. It fetches them in rounds, and a round is current if it
// leaves the watcher caught up; see feed.Cursor.IsCurrent. The guarantees are:
//
//   - F1: once the replicas have converged and the watcher has caught up, its copy equals the data.
//   - F2: after a current round, the copy reflects what was acknowledged before that round.
//   - F3: an event is never older than an earlier event for its key.
//   - F4: in a healthy cluster, the watcher becomes current.

// keys returns the keys that the simulated clients have used, and those of the copy.
func (w *Watcher) keys() []string {
	all := slices.Concat(slices.Collect(maps.Keys(w.sim.Checker.writes)),
		slices.Collect(maps.Keys(w.sim.atomics.byKey)), slices.Collect(maps.Keys(w.copy)))
	all = slices.DeleteFunc(all, func(key string) bool {
		return !bytes.HasPrefix([]byte(key), w.prefix)
	})
	slices.Sort(all)
	return slices.Compact(all)
}

// objectIn returns the object of a key on a disk. A transaction first stores its writes in the
// commit record of the partition (see package cas), so a newer write in that record takes
// precedence.
func (w *Watcher) objectIn(pairs simdisk.Pairs, key string) version.Object {
	part := ring.PartitionOf([]byte(key))
	o := pairs.Object(part, []byte(key))
	if !w.sim.Setup.Transactions {
		return o
	}
	commit, _ := cas.RecordOf(pairs.Object(part, cas.CommitKey(part)))
	content, _ := cas.DecodeCommit(commit.Value)
	have, _ := cas.RecordOf(o)
	for _, x := range content.Entries {
		if string(x.Key) == key && x.Version > have.Version {
			return x.Object()
		}
	}
	return o
}

// sampleAcknowledged returns some keys whose latest state is durable on a strict quorum, with that
// state. Such a state may have been acknowledged, whichever way it has reached the replicas.
func (w *Watcher) sampleAcknowledged() map[string]version.Object {
	var place *ring.Placement
	for _, n := range w.sim.Nodes {
		if n.Up && (place == nil || n.Core.Env.Place.Epoch > place.Epoch) {
			place = n.Core.Env.Place
		}
	}

	states := map[string]version.Object{}
	keys := w.keys()
	for i := 0; place != nil && i < min(len(keys), 4); i++ {
		key := keys[w.rng.IntN(len(keys))]
		part := ring.PartitionOf([]byte(key))
		o := w.objectIn(w.sim.ByID[place.Owners(part)[0]].Disk.Durable, key)
		var holds []ring.Held
		for _, id := range place.Writers(part) {
			theirs := w.objectIn(w.sim.ByID[id].Disk.Durable, key)
			if theirs.Digest() == o.Digest() {
				holds = append(holds, ring.Held{Node: id, Owner: id})
			}
		}
		if _, isQuorum := place.IsQuorum(part, ring.Quorum, holds); isQuorum && w.isLatest(key, o) {
			states[key] = o
		}
	}

	return states
}

// isLatest reports whether some node has the object o of a key, and none has a later write or an
// intent for one.
func (w *Watcher) isLatest(key string, o version.Object) (isHeld bool) {
	rec, _ := cas.RecordOf(o)
	isLater := func(d version.Dot) bool { return !o.Clock.Covers(d) }
	for _, n := range w.sim.Nodes {
		theirs := w.objectIn(n.Disk.Live, key)
		isHeld = isHeld || (len(o.Clock) > 0 && theirs.Digest() == o.Digest())
		if w.sim.Setup.CAS {
			content := n.CommitRecord(ring.PartitionOf([]byte(key)))
			hasIntent := slices.ContainsFunc(content.Writes(), func(x cas.CommitEntry) bool {
				return string(x.Key) == key && x.Version > rec.Version
			})
			if other, _ := cas.RecordOf(theirs); other.At > rec.At || hasIntent {
				return false
			}
		} else if slices.ContainsFunc(theirs.Clock, isLater) {
			return false
		}
	}
	return isHeld
}

// checkCurrent checks F2 for the states that were acknowledged before the round, and still are the
// latest. It ignores values with a TTL, for which the clocks of the nodes decide. The caller has
// just completed a current round; see feed.Cursor.IsCurrent.
func (w *Watcher) checkCurrent(acknowledged map[string]version.Object) {
	for _, key := range slices.Sorted(maps.Keys(acknowledged)) {
		o := acknowledged[key]
		if !w.isLatest(key, o) {
			continue
		}
		w.sim.Counters["keys compared by a current watcher"]++
		if got := lasting(w.copy[key]); !slices.Equal(got, lastingIn(o)) {
			w.sim.Failf("F2: the watcher is current with %q for %s, but a quorum had %s", got, key,
				DescribeObject(o))
		}
	}
}

// lasting returns the sorted values of an event that have no TTL.
func lasting(a wire.Response) (values []string) {
	for i, v := range a.Values {
		if a.Expires[i] == 0 {
			values = append(values, string(v))
		}
	}
	slices.Sort(values)
	return values
}

// lastingIn is lasting for a stored object.
func lastingIn(o version.Object) (values []string) {
	for _, s := range o.ValuesAt(math.MaxInt64) {
		if s.Expires == 0 {
			values = append(values, string(s.Value))
		}
	}
	slices.Sort(values)
	return values
}

// checkReverts checks that a node reports a revert, the return of its disk to an earlier snapshot,
// only if the test causes one. A false report would stop a program that mirrors the feed.
func (w *Watcher) checkReverts(response *feed.Response) {
	for _, p := range response.Pages {
		if p.IsReverted() && !w.ExpectsReverts {
			w.sim.Failf("node %d reports that its disk has been reverted", p.Node)
		}
	}
}

// keyHistory is what the events for a key have shown, also across resets.
type keyHistory struct {
	version uint64        // the latest, in a linearizable bucket
	isGone  bool          // a later event has shown that the key was deleted
	clock   version.Clock // of all events
	values  []string      // of the last event
}

// checkOrder checks F3 for the event a. In a linearizable bucket, versions must not decrease.
// Elsewhere, a value that an earlier event has replaced must not return, and the clock of the event
// must cover the values of the previous event that are still stored.
func (w *Watcher) checkOrder(key string, a wire.Response) {
	if w.history[key] == nil {
		w.history[key] = new(keyHistory)
	}

	h := w.history[key]
	values := lasting(a)
	if at, isLinearizable := wire.VersionOf(a.Context); isLinearizable {
		isResurrected := at == h.version && h.isGone && len(values) > 0
		if at != 0 && (at < h.version || isResurrected) {
			w.sim.Failf("F3: %s has version %d after %d", key, at, h.version)
		}
		h.version = max(h.version, at)
		h.isGone = at == 0
		return
	}

	clock, _, _ := version.DecodeContext(a.Context, ClusterID, []byte(key))
	// A write that was repeated has a dot for each attempt.
	hasAttempt := func(value string, matches func(version.Dot) bool) bool {
		return slices.ContainsFunc(w.sim.Checker.writes[key], func(x *issuedWrite) bool {
			return x.value == value && matches(x.dot)
		})
	}

	// clock belongs to this event, and h.clock to the earlier ones. A write is new if only this
	// event covers it, and kept if both this event and an earlier one do.
	isNew := func(d version.Dot) bool { return clock.Covers(d) && !h.clock.Covers(d) }
	isKept := func(d version.Dot) bool { return clock.Covers(d) && h.clock.Covers(d) }
	for _, v := range values {
		if hasAttempt(v, h.clock.Covers) && !hasAttempt(v, isNew) && !slices.Contains(h.values, v) {
			w.sim.Failf("F3: the replaced value %q of %s is back", v, key)
		}
	}

	for _, v := range h.values {
		if hasAttempt(v, h.clock.Covers) && !hasAttempt(v, isKept) && w.isStored(key, v) {
			w.sim.Failf("F3: an event for %s precedes the value %q of an earlier one", key, v)
		}
	}
	h.clock = h.clock.Merge(clock)
	h.values = values
}

// isStored reports whether a running member has a value of a key in a partition that it owns.
func (w *Watcher) isStored(key, value string) bool {
	return slices.ContainsFunc(w.sim.Nodes, func(n *Node) bool {
		return n.Up && !n.Lost && n.Core.Env.Place.Owns(n.ID, ring.PartitionOf([]byte(key))) &&
			slices.Contains(lastingIn(w.objectIn(n.Disk.Live, key)), value)
	})
}

// CheckCopy lets the watcher catch up with replicas that have converged, and checks F4 and F1.
func (w *Watcher) CheckCopy() {
	w.IsAsleep = false
	w.isErratic = false
	w.avoidsDownNodes = true
	w.awaitCurrent()
	text := w.difference()
	if text != "" { // a read of the watcher can complete a write that was in doubt
		w.awaitCurrent()
		text = w.difference()
	}
	if text != "" {
		w.sim.Failf("F1: %s", text)
	}
}

// awaitCurrent runs until a new round leaves nothing to do. Repair needs a minute to retry a
// partition that it could not read.
func (w *Watcher) awaitCurrent() {
	s := w.sim
	for began := s.Net.Now(); s.Failure == "" && w.currentSince < began; {
		if s.Net.Now() > began+w.options.StuckTimeout+90*time.Second {
			s.Failf("F4: the watcher does not become current")
		}
		// A request that turns the feed off can take effect long after it was sent.
		if len(s.AnyUp().Core.Env.Topology.Settings.Feeds()) == 0 {
			w.setFeed("1h")
			s.RunFor(time.Second)
		}
		s.RunFor(50 * time.Millisecond)
	}
}

// difference describes the first key in which the copy differs from the replicas, if there is one.
func (w *Watcher) difference() string {
	s := w.sim
	s.Unsettled() // updates Place
	for _, key := range w.keys() {
		owner := s.ByID[s.Place.Owners(ring.PartitionOf([]byte(key)))[0]]
		o := w.objectIn(owner.Disk.Live, key)
		got := w.copy[key]
		s.Counters["keys compared in the watcher's copy"]++
		hasTTL := slices.ContainsFunc(o.Siblings, func(x version.Sibling) bool {
			return x.Expires != 0 && !x.Emptied
		})
		hasPurgedValue := !hasTTL && len(got.Values) > len(lasting(got))
		if hasPurgedValue || !slices.Equal(lasting(got), lastingIn(o)) {
			return fmt.Sprintf("the watcher has %q for %s, but the replicas have %s", got.Values,
				key, DescribeObject(o))
		}
	}

	return ""
}

// finishWatching checks the watcher of a randomized simulation, if it has one, and stops it.
func (s *Cluster) finishWatching() {
	w := s.watcher
	if w == nil || s.Failure != "" {
		return
	}
	if s.bank != nil && s.Setup.Expires { // a leader with a wrong clock refuses expired keys
		s.correctClocks()
	}
	w.CheckCopy()
	w.Stop()
}

// checkRestoredWatcher lets the watcher continue, with its cursor and its copy, on a cluster that
// is restored from an earlier snapshot.
func (s *Cluster) checkRestoredWatcher() {
	if s.watcher == nil || s.snapshot == nil || s.Failure != "" {
		return
	}

	rng := rand.New(rand.NewPCG(s.seed, 7))
	r := s.restore(s.snapshot, rng)
	if r == nil {
		return
	}

	r.Checker.writes = s.Checker.writes
	r.atomics = s.atomics
	w := r.Watch(s.Setup.watchBucket())
	w.cursor = s.watcher.cursor
	w.copy = s.watcher.copy
	// The copy can be checked only after the restored replicas have converged.
	r.BeginConvergence().Await(r.maxMissingBytes(), afterRandomFaults, r.Checker.Converged)
	w.CheckCopy()
	s.Counters["watchers of a restored cluster"]++
	if r.Failure != "" {
		s.Failf("in the restored cluster at %s", r.Failure)
	}
}
