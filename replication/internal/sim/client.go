package sim

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"kvd/lsm"
	"kvd/replication/wire"
)

// client sends one request at a time: reads, deletes, and writes with or without the causal
// context of its last response for the key.
type client struct {
	sim      *Cluster
	number   int
	rng      *rand.Rand
	contexts map[string][]byte // from the last response, by key
	writes   int
	sender   *goClient // retries writes as the Go client does; nil for a single attempt
}

// Timeout is the timeout of a client request.
const Timeout = 2 * time.Second

func startClient(s *Cluster, number int) {
	c := &client{sim: s, number: number, contexts: map[string][]byte{},
		rng: rand.New(rand.NewPCG(s.seed, uint64(number)+1000))}
	if number%2 == 1 && len(s.Setup.Modes) == 0 {
		c.sender = newGoClient(s, c.rng)
	}
	s.Net.After(time.Duration(c.rng.IntN(300))*time.Millisecond, c.next)
}

// next sends one random request. Its response schedules the next call.
func (c *client) next() {
	if c.sim.Ending {
		return
	}

	key := fmt.Sprintf("k%d", c.rng.IntN(c.sim.Setup.Keys))
	if c.sim.Setup.Batches {
		key = c.sim.Setup.tagged(key)
	} else {
		key = c.sim.Setup.inBucket(key)
	}

	node := c.sim.Nodes[c.rng.IntN(len(c.sim.Nodes))]
	if node.IsSpare() {
		node = c.sim.AnyMember()
	}
	// The workloads for transactions (txn.go) and linearizable keys (atomic.go) choose their own
	// keys.
	if c.sim.bank != nil {
		c.bankRequest(node)
		return
	}
	if c.sim.Setup.CAS {
		c.atomic(node)
		return
	}

	if c.rng.IntN(100) < 40 {
		c.read(node, key)
		return
	}
	c.write(node, key)
}

// responseCheck returns a function that must be called for each response to a request that is sent
// to n now. It checks that the request completes only once, and in time.
func (s *Cluster) responseCheck(n *Node, deadline time.Duration) func() {
	began := s.Net.Now()
	hasEnded := false
	return func() {
		if hasEnded {
			s.Failf("a request received two responses")
		}
		hasEnded = true
		if s.Net.Now() > deadline+time.Second && !s.Checker.wasPaused(n, began) {
			s.Failf("a request to %s took %v", n.ID, s.Net.Now()-began)
		}
	}
}

// call sends a request and checks its response. It passes the response to done, or nil if the
// connection broke, and then schedules the client's next request. The token identifies the request;
// Checker.Tokens lists the writes that were applied for it.
func (c *client) call(node *Node, op *wire.Op, done func(token uint64, response []byte)) {
	s := c.sim
	check := s.responseCheck(node, s.Net.Now()+Timeout)
	end := func(token uint64, response []byte) {
		check()
		done(token, response)
		s.Net.After(s.Setup.scaled(time.Duration(c.rng.IntN(200))*time.Millisecond), c.next)
	}
	if c.sender != nil && op.Changes() && op.Kind != wire.KindInvoke {
		c.sender.send(node, op, Timeout, end)
		return
	}
	token := uint64(0)
	token = s.Send(node, op, Timeout, func(response []byte) { end(token, response) })
}

// read reads key through node, keeps the causal context, and checks that the values were written
// and have not expired.
func (c *client) read(node *Node, key string) {
	op := &wire.Op{Kind: wire.KindRead, Key: []byte(key), Level: c.sim.Setup.ReadLevel,
		Strict: c.sim.Setup.Strict, Sloppy: c.sim.Setup.isSloppy()}
	process := node.Process
	clock := node.Clock
	began := node.Instant().WallMillis
	lag := node.clockLag()
	c.call(node, op, func(_ uint64, response []byte) {
		if response == nil {
			return
		}

		body, err := wire.DecodeResponse(response)
		if err != nil {
			c.sim.Counters["reads failed"]++
			return
		}

		a, err := wire.DecodeOpResponse(body, true) // true: of a read
		if err != nil {
			c.sim.Failf("read %s: %v", key, err)
			return
		}

		c.sim.Counters["reads"]++
		c.contexts[key] = a.Context
		c.sim.Checker.read(key, a)
		// The node judges expiry by a time that may lag behind its clock (see clockLag), so only
		// values that had expired that much earlier must be absent.
		if node.Process == process && node.Clock == clock { // neither a restart nor a clock jump
			c.sim.Checker.unexpired(node, key, a, began-max(lag, node.clockLag()))
		}
	})
}

// write sends a put, a delete or a batch through node. It checks that an acknowledged write is
// durable, and that a refused one was not applied.
func (c *client) write(node *Node, key string) {
	c.writes++
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Level: c.sim.Setup.WriteLevel,
		Strict: c.sim.Setup.Strict, Sloppy: c.sim.Setup.isSloppy(), Durability: lsm.Sync,
		AwaitReplicas: c.sim.Setup.Bulk}
	if c.sim.Setup.Deletes && c.rng.IntN(4) == 0 {
		op.Tombstone = true
	} else {
		op.Value = fmt.Appendf(nil, "c%d-%d", c.number, c.writes)
	}

	if c.sim.Setup.Expires && !op.Tombstone && c.rng.IntN(2) == 0 {
		op.TTL = c.ttl()
	}

	if c.sim.Setup.Batches && c.rng.IntN(2) == 0 {
		c.batch(op)
	} else if seen, ok := c.contexts[key]; ok && c.rng.IntN(3) > 0 {
		op.HasContext = true
		op.Context = seen
	}

	c.sim.Counters["writes"]++
	key = string(op.Key)
	c.call(node, op, func(token uint64, response []byte) {
		if response == nil {
			return
		}

		body, err := wire.DecodeResponse(response)
		if err != nil {
			c.sim.Counters["writes failed"]++
			if !errors.Is(err, wire.ErrInDoubt) && len(c.sim.Checker.Tokens[token]) > 0 {
				c.sim.Failf("a write of %s was applied, but refused with %v", key, err)
			}
			return
		}

		a, err := wire.DecodeOpResponse(body, false) // false: of a write
		if err != nil {
			c.sim.Failf("write %s: %v", key, err)
			return
		}

		c.sim.Counters["writes acknowledged"]++
		if op.Kind == wire.KindWrite {
			c.contexts[key] = a.Context
		}
		c.sim.Checker.acknowledged(key, op, token, a)
	})
}
