package sim

import (
	"bytes"
	"encoding/binary"
	"slices"
	"strings"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// AtomicPage returns a request for a page of the bucket "atomic" in the partition of key. The upper
// bound is the end of the prefix, because '0' follows '/'.
func AtomicPage(key []byte) *wire.Op {
	return &wire.Op{Kind: wire.KindPage, Part: ring.PartitionOf(key), Lower: []byte("atomic/"),
		Upper: []byte("atomic0")}
}

// scanTag scans the keys of one hash tag of the bank workload; see txn.go. The scan must see every
// write that was acknowledged before it (T5). Some scans run in reverse, and some extend into the
// next partition. If the keys are in several partitions, it begins with a random one.
func (c *client) scanTag(node *Node, tag *bankTag) {
	s := c.sim
	began := c.sim.Net.Now()
	op := AtomicPage(tag.keys[0])
	op.Reverse = s.Counters["scans"]%2 == 1
	if s.Counters["scans"]%4 == 2 && op.Part < ring.Partitions-1 {
		op.LastPart = op.Part + 1
	}
	if s.Setup.TwoPhase {
		op.Part, op.LastPart = ring.PartitionOf(tag.keys[c.rng.IntN(bankKeys)]), 0
		if other := ring.PartitionOf(tag.keys[c.rng.IntN(bankKeys)]); other > op.Part {
			op.LastPart = other
		}
	}

	c.call(node, op, func(_ uint64, response []byte) {
		body, err := wire.DecodeResponse(response)
		if response == nil || err != nil {
			return
		}

		last := op.Part
		if op.LastPart != 0 {
			last, body = ring.Partition(binary.LittleEndian.Uint16(body)), body[2:]
		}
		if last > op.Part {
			s.Counters["scans of several partitions"]++
		}

		values := map[string]string{}
		for p := wire.ReadClusterPage(body, false); p.Next(); {
			values[string(p.Key)] = string(p.Values[0])
		}

		for key, name := range tag.keys {
			part := ring.PartitionOf(name)
			if part >= op.Part && part <= last &&
				!tag.mayBeCurrent(key, values[string(name)], began) {
				s.Failf("T5: a scan at %s that began at %v returns %q for %s", node.ID, began,
					values[string(name)], name)
			}
		}
		s.Counters["scans"]++
	})
}

// checkCopy checks F2 for the copy of a watcher whose current round has begun at the given time.
func (b *bank) checkCopy(copied map[string]wire.Response, began time.Duration) {
	for _, tag := range b.tags {
		for key, name := range tag.keys {
			value := string(bytes.Join(copied[string(name)].Values, nil))
			if !tag.mayBeCurrent(key, value, began) {
				b.sim.Failf("F2: the watcher is current as of %v with %q for %s", began, value,
					name)
			}
		}
	}
}

// mayBeCurrent reports whether a key can have had a value at the time since or later. That is
// impossible if the value was certainly replaced: another write of the key began after the write of
// the value had ended, and was acknowledged before since. The value "" means that the key is
// absent.
func (t *bankTag) mayBeCurrent(key int, value string, since time.Duration) bool {
	var replaced time.Duration // when the last such write began
	for _, o := range t.history {
		if o.effect.writes[key] && o.end < since {
			replaced = max(replaced, o.begin)
		}
	}
	if value == "" && replaced == 0 {
		return true // the key may still be in its initial state
	}

	return slices.ContainsFunc(t.history, func(o *bankOp) bool {
		wrote := o.intent.wrote[key]
		matches := wrote == value || (value == "" && strings.HasSuffix(wrote, " ttl"))
		isInDoubt := o.end == 0
		mayBeLatest := isInDoubt || (o.effect.writes[key] && o.end >= replaced)
		return matches && o.intent.writes[key] && mayBeLatest
	})
}
