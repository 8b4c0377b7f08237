package sim

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// CheckRanges checks two properties of strict quorums within a hash tag, in each bucket of the
// setup, while the owners crash one after the other and the partition moves:
//
//   - R1: pages of any size, in both directions, return the acknowledged values in key order.
//   - R2: after a range delete, no key in the range has a value, and no other key has changed.
//
// Call it last, on a cluster that has converged. It leaves a move in progress.
func (s *Cluster) CheckRanges() {
	if s.Failure != "" {
		return
	}

	r := &rangeCheck{sim: s, rng: rand.New(rand.NewPCG(s.seed, 0x72616e6765)),
		prefixes: []string{rangeTag}, values: map[string]string{}, isUnknown: map[string]bool{}}
	if s.Setup.CAS {
		r.prefixes = append(r.prefixes, "atomic/"+rangeTag)
	}

	owners, _ := s.Owners(rangeTag)
	r.rng.Shuffle(len(owners), func(i, j int) { owners[i], owners[j] = owners[j], owners[i] })
	moveAt := r.rng.IntN(4)
	for i, step := range []func(prefix string){r.write, r.write, r.deleteRange, r.write} {
		s.Heal()
		if i == moveAt && s.Setup.Moves {
			r.startMove(owners)
		}
		s.Net.Faults = s.Setup.Faults
		if n := owners[i%len(owners)]; len(owners) >= 3 && n.Up {
			n.Crash() // misses this step, and takes part in the next
		}
		for _, prefix := range r.prefixes {
			r.compare("R1", r.randomRange(prefix))
			step(prefix)
		}
	}

	s.Heal()
	for _, prefix := range r.prefixes {
		r.compare("R1", keyRange{prefix, prefixEnd(prefix)})
	}
}

const rangeTag = "{range}"

// rangeCheck is the state of CheckRanges. Its values are the model: what a scan must return, apart
// from the keys in isUnknown.
type rangeCheck struct {
	sim       *Cluster
	rng       *rand.Rand
	prefixes  []string
	values    map[string]string // the acknowledged values
	isUnknown map[string]bool   // the keys with a write that may still take effect
	writes    int
}

type keyRange struct{ lower, upper string }

func (k keyRange) contains(key string) bool { return key >= k.lower && key < k.upper }

func prefixEnd(prefix string) string { return prefix + "\xff\xff\xff" }

// randomKey returns one of 13 keys, many of which are prefixes of others.
func (r *rangeCheck) randomKey(prefix string) string {
	for range min(r.rng.IntN(5), 2) {
		prefix += []string{"\x00", "a", "\xff"}[r.rng.IntN(3)]
	}
	return prefix
}

func (r *rangeCheck) randomRange(prefix string) keyRange {
	a, b := r.randomKey(prefix), r.randomKey(prefix)
	return keyRange{min(a, b), max(a, b) + "\x00"}
}

// startMove drains an owner, or changes the number of replicas if no node could take its place.
func (r *rangeCheck) startMove(owners []*Node) {
	change := ring.Change{Do: ring.Drain, Node: owners[0].ID}
	if len(r.sim.Place.Members) == len(owners) {
		change = ring.Change{Do: ring.Replicas, Replicas: max(len(owners)-1, 1)}
	}
	_ = r.sim.ChangeMembers(r.coordinator(), change) // the counters show how many moves began
}

// coordinator returns a random running member.
func (r *rangeCheck) coordinator() *Node {
	up := slices.DeleteFunc(slices.Clone(r.sim.Nodes), func(n *Node) bool {
		return !n.Up || n.IsSpare() || n.Lost
	})
	return up[r.rng.IntN(len(up))]
}

// read repeats a request that changes nothing, as a client would. It returns nil if it gives up.
func (r *rangeCheck) read(op *wire.Op) []byte {
	for range 5 {
		n := r.coordinator()
		if body, err := r.sim.CallRaw(n, op); err == nil {
			if n.Up && n.Core.Env.Place.Move(ring.PartitionOf([]byte(rangeTag))) != nil {
				r.sim.Counters["range requests during a move"]++
			}
			return body
		}
		r.sim.RunFor(200 * time.Millisecond)
	}
	r.sim.Counters["range requests given up"]++
	return nil
}

// replace replaces the values that a read of key returns, or deletes them if value is empty.
func (r *rangeCheck) replace(key, value string) {
	op := &wire.Op{Kind: wire.KindRead, Key: []byte(key), Strict: true}
	seen, err := wire.DecodeOpResponse(r.read(op), true)
	if err != nil {
		r.isUnknown[key] = true
		return
	}

	op = &wire.Op{Kind: wire.KindWrite, Key: op.Key, Value: []byte(value), Tombstone: value == "",
		Strict: true, Durability: lsm.Sync, HasContext: true, Context: seen.Context}
	if version, isLinearizable := wire.VersionOf(seen.Context); isLinearizable {
		op = &wire.Op{Kind: wire.KindChange, Key: op.Key,
			Make: wire.Change{If: wire.IfVersion, At: version, Value: op.Value}}
		if value == "" {
			op.Make.Do = wire.DoDelete
		}
	}

	if _, err := r.sim.CallRaw(r.coordinator(), op); err != nil {
		r.isUnknown[key] = true
	}
}

// write puts and deletes a few keys.
func (r *rangeCheck) write(prefix string) {
	for range 6 {
		key, value := r.randomKey(prefix), ""
		r.writes++
		if r.rng.IntN(4) > 0 {
			value = fmt.Sprint("range-", r.writes)
		}
		r.replace(key, value)
		// If the write has failed, the key is in isUnknown, and compare ignores it.
		r.values[key] = value
	}
}

// deleteRange makes the requests of client.ClusterClient.DeleteRange, which cannot run in the
// simulator. The model deletes the whole range, so a key that the scan misses fails R2.
func (r *rangeCheck) deleteRange(prefix string) {
	bounds := r.randomRange(prefix)
	pairs, ok := r.scan(bounds, false)
	if !ok {
		return
	}
	for _, pair := range pairs {
		r.replace(pair[0], "")
	}
	maps.DeleteFunc(r.values, func(key, _ string) bool { return bounds.contains(key) })
	r.sim.Counters["keys deleted in ranges"] += int64(len(pairs))
	r.compare("R2", keyRange{prefix, prefixEnd(prefix)})
}

// scan returns a pair for each value in a range, except for the keys whose state is unknown.
func (r *rangeCheck) scan(bounds keyRange, isReverse bool) (pairs [][2]string, ok bool) {
	op := &wire.Op{Kind: wire.KindPage, Part: ring.PartitionOf([]byte(rangeTag)), Strict: true,
		Lower: []byte(bounds.lower), Upper: []byte(bounds.upper), Reverse: isReverse,
		Limit: uint64(r.rng.IntN(5))}
	for hasMore := true; hasMore; {
		body := r.read(op)
		if body == nil {
			return nil, false
		}

		var err error
		if _, hasMore, err = wire.AdvancePage(op, body); err != nil {
			r.sim.Failf("R1: %v", err)
			return nil, false
		}

		for p := wire.ReadClusterPage(body, false); p.Next(); {
			for _, value := range p.Values {
				pairs = append(pairs, [2]string{string(p.Key), string(value)})
			}
		}
	}

	return slices.DeleteFunc(pairs, func(pair [2]string) bool { return r.isUnknown[pair[0]] }), true
}

// compare scans a range in both directions, and compares the results with the model.
func (r *rangeCheck) compare(property string, bounds keyRange) {
	var want [][2]string
	for _, key := range slices.Sorted(maps.Keys(r.values)) {
		if bounds.contains(key) && r.values[key] != "" && !r.isUnknown[key] {
			want = append(want, [2]string{key, r.values[key]})
		}
	}
	for _, isReverse := range []bool{false, true} {
		got, ok := r.scan(bounds, isReverse)
		if ok && !slices.Equal(got, want) {
			r.sim.Failf("%s: a scan of %q (reverse: %v) returns %q, want %q", property, bounds,
				isReverse, got, want)
		}
		r.sim.Counters["keys compared in ranges"] += int64(len(got))
		slices.Reverse(want)
	}
}
