package frontendtest

import (
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/cmd/kvprove/testform"
)

// isForwardedWrite reports whether a relay may forward the operation to a replica of its own choice.
// A linearizable write goes to the leader, and a Go client that is not pinned needs no relay.
func (o operation) isForwardedWrite() bool {
	isQuorumWrite := o.result == "" && (o.bucket == siblingsBucket || o.bucket == lwwBucket)
	return isQuorumWrite && (o.protocol != viaGo || o.isPinned)
}

// httpQuorumWrites complements operations, whose HTTP requests are all linearizable.
func httpQuorumWrites() (all []operation) {
	for _, bucket := range []string{siblingsBucket, lwwBucket} {
		for _, write := range []struct{ line, like string }{
			{"PUT /v1/kv/@a 7", "SET a 7"},
			{"DELETE /v1/kv/@a", "DEL a"},
		} {
			o := newOperation(viaRedis, write.like)
			o.protocol, o.title, o.bucket = viaHTTP, write.line, bucket
			o.send = func(t *trial, _ request) reply {
				r := t.callHTTP(write.line)
				if r.outcome == executed {
					r.text = anyResult
				}
				return r
			}
			all = append(all, o)
		}
	}
	return all
}

// runSample runs each fault with all forwarded writes and a sample of the other operations.
func runSample(t *testing.T, nodes int, faults []nodeFault, oneIn int) {
	for i, f := range faults {
		t.Run(f.name, func(t *testing.T) {
			t.Parallel()
			rng := rand.New(rand.NewPCG(testform.Seed(t), uint64(i)))
			sample := slices.DeleteFunc(operations(), func(o operation) bool {
				return o.bucket == feedBucket || !o.isForwardedWrite() && rng.IntN(oneIn) != 0
			})
			inMatrixOf(t, nodes, false, func(m *matrix) {
				m.rng = rng
				timed := m.measure(append(sample, httpQuorumWrites()...))
				clear(m.isBusy[:]) // the trials of the measurement have ended
				m.run(f, timed)
			})
		})
	}
}

// These columns of the failover matrix have five nodes. Requests enter at a node that is no replica of
// their first key, and whose nearest replica is the victim.
func TestRelayedCommandsSurviveAFailedOrSlowNode(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "the failover matrix runs the same code")
	t.Parallel()
	runSample(t, 5, slices.Concat(nodeFaults, partialFaults), 4)
}

// A refusal is a fast response, so latency alone does not lead a relay away from the victim.
func TestCommandsSurviveANodeThatRefuses(t *testing.T) {
	testform.SkipRace(t, "the failover matrix runs the same code")
	t.Parallel()
	t.Run("three nodes", func(t *testing.T) {
		testform.Slow(t)
		runSample(t, 3, refusalFaults, 10)
	})
	t.Run("five nodes", func(t *testing.T) { runSample(t, 5, refusalFaults, testform.Size(40, 40, 4)) })
}

func TestRelayedChangeFeedSurvivesAFaultyNode(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "the failover matrix runs the same code")
	t.Parallel()
	onFeed := slices.DeleteFunc(operations(), func(o operation) bool { return o.bucket != feedBucket })
	for _, f := range slices.Concat(nodeFaults, refusalFaults) {
		if f.oneIn > 0 {
			continue
		}
		t.Run(f.name, func(t *testing.T) {
			t.Parallel()
			inMatrixOf(t, 5, true, func(m *matrix) { m.run(f, slices.Repeat(m.measure(onFeed), 3)) })
		})
	}
}
