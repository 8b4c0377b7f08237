package sim

import (
	"fmt"
	"sync"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// batch turns op into a batch of several puts and deletes. Half of the batches use keys that are
// never written again, so that a later write cannot hide a lost one.
func (c *client) batch(op *wire.Op) {
	op.Kind = wire.KindBatch
	op.Independent = c.sim.Setup.Bulk
	suffix := ""
	if c.rng.IntN(2) == 0 {
		suffix = fmt.Sprintf(" of c%d-%d", c.number, c.writes)
		op.Key = append(op.Key, suffix...)
	}

	for i := range c.sim.Setup.Keys {
		key := c.sim.Setup.tagged(fmt.Sprintf("k%d%s", i, suffix))
		if key == string(op.Key) || c.rng.IntN(3) == 0 {
			continue
		}
		w := wire.Write{Key: []byte(key),
			Value: fmt.Appendf(nil, "c%d-%d-%d", c.number, c.writes, i)}
		if c.sim.Setup.Deletes && c.rng.IntN(4) == 0 {
			w = wire.Write{Key: w.Key, Tombstone: true}
		}
		op.Others = append(op.Others, w)
	}
	c.sim.Counters["batches"]++
}

// checkBatchAtomicity checks S15: if one write of a batch has survived, every other write of that
// batch has survived too or was superseded.
func (k *Checker) checkBatchAtomicity() {
	s := k.sim
	surviving := map[string][]*issuedWrite{}
	accounted := map[string]map[*issuedWrite]bool{}
	for key := range k.writes {
		part := ring.PartitionOf([]byte(key))
		stored := s.ByID[s.Place.Owners(part)[0]].Disk.Live.Object(part, []byte(key))
		for _, sib := range stored.Siblings {
			surviving[key] = append(surviving[key], k.byDot[fmt.Sprint(key, sib.Dot)])
		}
		accounted[key] = k.accounted(key, surviving[key])
	}

	for _, batch := range k.batches {
		var left, lost *issuedWrite // a write that has survived, and one that is lost
		for _, x := range batch {
			for _, y := range surviving[x.key] {
				if x == y {
					left = x
				}
			}
			if !accounted[x.key][x] {
				lost = x
			}
		}

		switch {
		case left != nil && lost == nil:
			s.Counters["batches left"]++
		case lost != nil && left == nil:
			s.Counters["batches lost"]++
		// A lost disk may have held the only copy of a write, so such a run is exempt.
		case lost != nil && !s.AnyWiped():
			s.Failf("S15: batch is partial: write %v of %s survived, but write %v of %s is lost",
				left.dot, left.key, lost.dot, lost.key)
		}
	}
}

// bulkTags are different hash tags of one partition. An independent batch (Setup.Bulk) needs only a
// common partition, so its keys use these.
var bulkTags = sync.OnceValue(func() (tags []string) {
	for i := 0; len(tags) < 10; i++ {
		tag := fmt.Sprintf("{t%d}", i)
		if ring.PartitionOf([]byte(tag)) == ring.PartitionOf([]byte("t")) {
			tags = append(tags, tag)
		}
	}
	return tags
})
