package core_test

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file has the clients of the availability tests.

const (
	siblingsBucket = "s"
	lwwBucket      = "b" // see sim.Cluster.SetBucket
)

var (
	quorumBuckets = []string{siblingsBucket, lwwBucket}
	atomicBuckets = []string{ring.Atomic}
	allBuckets    = []string{siblingsBucket, lwwBucket, ring.Atomic}
)

// requestKind is a request without its keys and values, and the buckets that support it.
type requestKind struct {
	name    string
	buckets []string
	op      wire.Op
}

var requestKinds = []requestKind{
	{"get", allBuckets, wire.Op{Kind: wire.KindRead}},
	{"get at ONE", quorumBuckets, wire.Op{Kind: wire.KindRead, Level: ring.One}},
	{"sloppy get", quorumBuckets, wire.Op{Kind: wire.KindRead, Sloppy: true}},
	{"scan", allBuckets, wire.Op{Kind: wire.KindPage, Limit: 10}},
	{"put", allBuckets, wire.Op{Kind: wire.KindWrite}},
	{"put at ONE", quorumBuckets, wire.Op{Kind: wire.KindWrite, Level: ring.One}},
	{"sloppy put", quorumBuckets, wire.Op{Kind: wire.KindWrite, Sloppy: true}},
	{"put with a TTL", allBuckets, wire.Op{Kind: wire.KindWrite, TTL: 3_600_000}},
	{"put with a context", allBuckets, wire.Op{Kind: wire.KindWrite, HasContext: true}},
	{"delete", allBuckets, wire.Op{Kind: wire.KindWrite, Tombstone: true}},
	{"batch", quorumBuckets, wire.Op{Kind: wire.KindBatch}},
	{"bulk write", quorumBuckets, wire.Op{Kind: wire.KindBatch, Independent: true, AwaitReplicas: true}},
	{"increment", atomicBuckets, wire.Op{Kind: wire.KindChange, Make: wire.Change{Do: wire.DoAdd, By: 1}}},
	{"transaction", atomicBuckets, wire.Op{Kind: wire.KindTransact}},
}

// twoPhaseKinds are transactions across partitions. The clients of each kind use the same keys.
var twoPhaseKinds = slices.Repeat([]requestKind{
	{"two-phase commit", atomicBuckets, wire.Op{Kind: wire.KindTransact}}}, 4)

// contendedPut is sent by several clients to the same key, without a pause, so that many of the
// writes need a second round. The key changes often, because the simulator's checks take time with
// the square of a key's writes.
var contendedPut = requestKind{"contended put", allBuckets, wire.Op{Kind: wire.KindWrite}}

const (
	contendingClients = 6
	contentionTime    = 2 * time.Second
	contentionPerKey  = 20 * time.Millisecond
)

// oneShotClient sends requests of one kind through any healthy node, and repeats none of them.
type oneShotClient struct {
	trial    *availabilityTrial
	kind     requestKind
	bucket   string
	sent     int
	contexts map[string][]byte // of the last write, by key
	sums     map[string]int    // the acknowledged increments, by key
}

const (
	keysPerClient  = 24
	oneShotTimeout = 10 * time.Second // that of the front ends
	// maxWait is shorter than a fault, so that no request succeeds by waiting for its end.
	maxWait = 3 * time.Second
)

// key returns a key that only clients of this kind write. A reader uses those of the plain puts.
func (c *oneShotClient) key(number int) string {
	writer := c.kind.name
	if kind := c.kind.op.Kind; kind == wire.KindRead || kind == wire.KindPage {
		writer = "put"
	}
	return fmt.Sprintf("%s/{%s %d}", c.bucket, writer, number)
}

func (c *oneShotClient) request(key string) *wire.Op {
	op, value := c.kind.op, fmt.Sprint(key, c.sent)
	op.Key, op.Durability = []byte(key), lsm.Sync
	switch op.Kind {
	case wire.KindPage:
		op.Part = ring.PartitionOf(op.Key)
		op.Lower, op.Upper = []byte(c.bucket+"/"), []byte(c.bucket+"0")
	case wire.KindWrite:
		op.Value, op.Context = []byte(value), c.contexts[key]
		op.HasContext = op.HasContext && op.Context != nil
	case wire.KindBatch:
		op.Value, op.Others = []byte(value), []wire.Write{{Key: []byte(key + "+"), Value: []byte(value + "+")}}
	case wire.KindTransact:
		if c.kind.name == twoPhaseKinds[0].name {
			untagged := strings.NewReplacer("{", "", "}", "").Replace(key)
			return fixture.CommitWrites(value, key, untagged+"a", untagged+"b", untagged+"c")
		}
		return fixture.CommitWrites(value, key, key+"+")
	}
	return &op
}

func (c *oneShotClient) isContending() bool { return c.kind.name == contendedPut.name }

func (c *oneShotClient) nextKey() string {
	s := c.trial.cluster
	if c.isContending() {
		return c.key(int(s.Net.Now() / contentionPerKey))
	}
	return c.key(s.Rand.IntN(keysPerClient))
}

func (c *oneShotClient) pause() time.Duration {
	if c.isContending() {
		return 0
	}
	return time.Duration(c.trial.cluster.Rand.IntN(200)) * time.Millisecond
}

func (c *oneShotClient) next() {
	s := c.trial.cluster
	if s.Ending || c.isContending() && s.Net.Now() > c.trial.contentionEnd {
		c.trial.clients--
		return
	}
	c.sent++
	key, entry, began := c.nextKey(), c.trial.entryNode(), s.Net.Now()
	op := c.request(key)
	s.Send(entry, op, oneShotTimeout, func(response []byte) {
		took := s.Net.Now() - began
		switch err := c.check(key, response); {
		case c.isOutdatedByMove(op, took, err):
			s.Counters["writes outdated by a move"]++
		case err != nil || took > maxWait:
			s.Failf("S18: the %s of %s through %s takes %v, with the error %v", c.kind.name, key, entry.ID, took, err)
		}
		s.Counters["requests"]++
		s.Net.After(c.pause(), c.next)
	})
}

// isOutdatedByMove reports whether err is the one tolerated refusal; see TestOneFaultyNodeFailsNoRequest.
// A leader that lacks CPU time reports it as overload.
func (c *oneShotClient) isOutdatedByMove(op *wire.Op, took time.Duration, err error) bool {
	isRefused := wire.Cause(err) == wire.ErrNoLeader || c.trial.hasCPUQuota && errors.Is(err, wire.ErrOverloaded)
	return isRefused && c.trial.hasDistantMoves && c.bucket == ring.Atomic && op.Changes() &&
		took > 500*time.Millisecond && took <= maxWait
}

// check returns the error of a response, or an error if it shows that a write was applied twice.
func (c *oneShotClient) check(key string, response []byte) error {
	if response == nil {
		return sim.ErrNoResponse
	}
	body, err := wire.DecodeResponse(response)
	if err != nil {
		return err
	}
	switch c.kind.op.Kind {
	case wire.KindWrite:
		written, err := wire.DecodeOpResponse(body, false)
		c.contexts[key] = written.Context
		return err
	case wire.KindChange:
		c.sums[key]++
		if outcome, err := wire.DecodeOutcome(body); err != nil || string(outcome.Value) != strconv.Itoa(c.sums[key]) {
			return fmt.Errorf("increment %d returns %q, %v", c.sums[key], outcome.Value, err)
		}
	}
	return nil
}
