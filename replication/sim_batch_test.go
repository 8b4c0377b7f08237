package replication

import (
	"fmt"
	"testing"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// batch makes a write one of several keys, some of which are deleted. Half of the batches write keys
// that nobody writes again, so that what is missing of them stays missing.
func (c *simClient) batch(op *wire.Op) {
	op.Kind = wire.KindBatch
	suffix := ""
	if c.rng.IntN(2) == 0 {
		suffix = fmt.Sprintf(" of c%d-%d", c.number, c.writes)
		op.Key = append(op.Key, suffix...)
	}
	for i := range c.sim.setup.keys {
		key := fmt.Sprintf("{t}k%d%s", i, suffix)
		if key == string(op.Key) || c.rng.IntN(3) == 0 {
			continue
		}
		w := wire.Write{Key: []byte(key), Value: fmt.Appendf(nil, "c%d-%d-%d", c.number, c.writes, i)}
		if c.sim.setup.deletes && c.rng.IntN(4) == 0 {
			w = wire.Write{Key: w.Key, Tombstone: true}
		}
		op.Others = append(op.Others, w)
	}
	c.sim.figures["batches"]++
}

// whole checks S15: if a write of a batch is there, each other one is there too, or something that
// came after it.
func (k *checker) whole() {
	s := k.sim
	there := map[string][]*simWritten{}
	accounted := map[string]map[*simWritten]bool{}
	for key := range k.writes {
		part := ring.PartitionOf([]byte(key))
		for _, sib := range s.byID[s.place.Owners(part)[0]].disk.live.object(part, []byte(key)).Siblings {
			there[key] = append(there[key], k.byDot[fmt.Sprint(key, sib.Dot)])
		}
		accounted[key] = k.accounted(key, there[key])
	}
	for _, batch := range k.batches {
		var left, lost *simWritten
		for _, x := range batch {
			for _, y := range there[x.key] {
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
			s.figures["batches left"]++
		case lost != nil && left == nil:
			s.figures["batches lost"]++
		case lost != nil && !s.anyWiped():
			s.failf("S15: of a batch %v of %s is there, and %v of %s is not", left.dot, left.key, lost.dot, lost.key)
		}
	}
}

func drawBatches(s *simSetup) {
	s.founds, s.moves, s.batches = true, true, true
	s.keys = 2 + s.keys%5
	if s.nodes%2 == 0 {
		drawMoves(s)
	} else {
		s.wipes = false
	}
}

// TestBatchSimulation lives through seeds with batches.
func TestBatchSimulation(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	seeds := byForm[uint64](1, 3, 12)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 400
	}
	runSeeds(t, "batched", seeds, 8, drawBatches)
}
