package sim

import (
	"math"
	"math/rand/v2"
	"time"

	"kvd/replication/wire"
)

// This file adds snapshots of all hash tags to the bank workload. The part of each tag joins the
// history of that tag. T4 demands that the parts also fit together: no value of a snapshot was
// first sent after another one was known to have been replaced.

// DrawSnapshots adapts a random setup to clients that mostly read, so that most keys are settled.
func DrawSnapshots(s *Setup) {
	choice := s.Faults.Delay.Microseconds()
	DrawTransactions(s)
	s.Snapshots = true
	s.Caches = choice%4 == 0
	s.Nodes, s.Replicas = max(s.Nodes, 3), 3
	s.Keys = 3
	s.Clients += 2
	s.Denser = 4
	s.Length *= 2
	s.Faults.Jitter /= 4
	s.Faults.Loss /= 8
}

// busyTag returns the tag of a write. The writes move from tag to tag, so that keys become settled
// and unsettled in turn.
func (b *bank) busyTag(rng *rand.Rand) *bankTag {
	const period = 100 * time.Millisecond
	at := (b.sim.Net.Now() + time.Duration(rng.Int64N(int64(period/4)))) / period
	return b.tags[int(at)%len(b.tags)]
}

// sighting is the time by which a client knew that a key had reached a version.
type sighting struct {
	version uint64
	at      time.Duration
}

// snapshotOrRead sends one of the reads that make up most of the requests with Setup.Snapshots.
func (c *client) snapshotOrRead(node *Node, tag *bankTag) {
	if c.rng.IntN(2) == 0 {
		c.snapshot(node)
		return
	}
	r := &bankRequest{client: c, tag: tag}
	r.read(c.rng.IntN(bankKeys))
	o := r.begin("plain reads")
	c.call(node, r.plain(), func(_ uint64, response []byte) { r.end(o, wire.KindRead, response) })
}

// snapshot reads all keys of all tags in one transaction.
func (c *client) snapshot(node *Node) {
	s := c.sim
	var txn wire.Txn
	var parts []*bankRequest
	var ops []*bankOp
	for _, tag := range s.bank.tags {
		r := &bankRequest{client: c, tag: tag}
		for key := range bankKeys {
			r.read(key)
		}
		txn.Reads = append(txn.Reads, r.txn.Reads...)
		parts = append(parts, r)
		ops = append(ops, r.begin("parts of snapshots"))
	}

	c.call(node, wire.NewTransact(&txn), func(_ uint64, response []byte) {
		result, _, err := parts[0].decode(wire.KindTransact, response)
		if err == nil {
			s.bank.checkInstant(result.Reads)
		}
		for i, r := range parts {
			if err == nil {
				response = wire.AppendTxnResult(nil,
					&wire.TxnResult{Reads: result.Reads[i*bankKeys:][:bankKeys]})
			}
			r.end(ops[i], wire.KindTransact, response)
		}
	})
}

// checkInstant checks T4 for the keys of all tags.
func (b *bank) checkInstant(states []wire.KeyState) {
	earliest, latest := time.Duration(0), time.Duration(math.MaxInt64)
	for i, state := range states {
		earliest = max(earliest, b.sentAt[string(state.Value)])
		for _, seen := range b.tags[i/bankKeys].sightings[i%bankKeys] {
			if state.Version != 0 && seen.version > state.Version {
				latest = min(latest, seen.at)
			}
		}
	}
	if earliest > latest {
		b.sim.Failf("T4: a snapshot has a value that was sent at %v, and one that was gone by %v",
			earliest, latest)
	}
}
