package client

import (
	"time"

	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file keeps requests away from a node that is much slower than the others. The client
// compares the response times of the nodes to which it sends requests, and reaches a verdict on
// which one is slow, if any; see package verdict. It then avoids that node, and so cannot observe
// its recovery. The members can, because that node remains a replica, and they report their verdict
// in the ring.

const (
	// maxSampleBytes excludes the requests whose time depends on the size of a value.
	maxSampleBytes = 16 << 10
	// slowRefresh replaces refreshEvery while a node is slow.
	slowRefresh = verdict.RecoveryTime / 2
)

// distanceCaller is a Caller that knows the distance to its node, such as netquic.Client.
type distanceCaller interface{ MinRoundTrip() time.Duration }

// noteLatency records an attempt of a request for a single partition, also if it has failed.
func (c *ClusterClient) noteLatency(conn *nodeConn, op *wire.Op, responseBytes int,
	sent, now time.Duration) {
	var kind verdict.Kind
	switch {
	case c.IsLocal || op.AwaitReplicas || sender.ValueBytes(op)+responseBytes > maxSampleBytes:
		return
	case op.Kind == wire.KindRead:
		kind = verdict.Read
	case op.Attempt != nil: // a write in a linearizable bucket, which the partition leader serves
		kind = verdict.Lead
	case op.Kind == wire.KindWrite || op.Kind == wire.KindBatch:
		kind = verdict.Write
	default:
		return
	}

	conn.samples.Add(kind, ring.PartitionOf(op.Key), now-sent)
	if c.detector.ClaimUpdate(now) && c.updateVerdicts(now) {
		c.startRingFetch()
	}
}

// updateVerdicts compares the response times of the nodes, and records which one is slow, if any.
// It reports whether to fetch the ring, because the client only suspects a node so far. The members
// have more samples, and the ring has their verdict.
func (c *ClusterClient) updateVerdicts(now time.Duration) (shouldQuery bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	t := c.table()
	nodes := make([]verdict.Node, 0, len(t.conns))
	for addr, conn := range t.conns {
		n := verdict.Node{Name: addr, Samples: &conn.samples}
		if d, ok := conn.Caller.(distanceCaller); ok {
			n.RoundTrip = d.MinRoundTrip()
		}
		nodes = append(nodes, n)
	}

	c.detector.Update(now, nodes)
	if slow := c.detector.Slow(now); slow.Node != t.slow.Node {
		c.updateLocked(func(t *routingTable) { t.slow = slow })
		c.refreshLaterLocked()
	}
	return t.slow.Node == "" && c.detector.HasSuspect() && now >= t.ringAt+time.Second
}

// adoptVerdictLocked takes the verdict of the node that has sent a ring, and returns the client's.
func (c *ClusterClient) adoptVerdictLocked(r *wire.Ring, now time.Duration) verdict.Evidence {
	for i := range r.Members {
		if m := &r.Members[i]; m.Slow != nil && !c.IsLocal {
			c.detector.Declare(now, verdict.Evidence{Node: m.Addr})
		}
	}
	return c.detector.Slow(now)
}
