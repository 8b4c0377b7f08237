package replication

import (
	"bytes"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/standalone"
	"kvd/replication/wire"
)

// A node unpacks a multi-key request and executes each element as an ordinary request, so each key
// has the guarantees of one, and is counted as one in the metrics. The elements start together, and
// therefore share peer packets and syncs.

// executeFunc executes requests concurrently, and stores their responses at the same indexes.
type executeFunc func(ctx context.Context, reqs, resps [][]byte)

// serveMulti serves a multi-key request with the function for its kind.
func (n *Node) serveMulti(ctx context.Context, msg, dst []byte, read, write executeFunc) []byte {
	reqs, err := wire.DecodeMulti(msg)
	if err != nil {
		n.malformed.Add(1)
		return wire.AppendError(dst, err, false)
	}
	kind, resps := wire.Kind(msg[0]), make([][]byte, len(reqs))
	if kind == wire.KindMultiWrite {
		write(ctx, reqs, resps)
	} else {
		n.multiReads.run(ctx, reqs, resps, read)
	}
	return wire.AppendMultiAnswer(dst, kind, resps)
}

// readWaves bounds the memory of multi-key reads. The size of a value is unknown until it has been
// read, so the reads of a request start in waves that are expected to fit in the response. The zero
// value is ready to use, and is safe for concurrent use.
type readWaves struct {
	meanBytes atomic.Int64 // of the responses of the node's last wave; 0 before the first
}

const (
	firstWaveKeys = 8
	// maxWaveKeys bounds the memory if large values follow small ones.
	maxWaveKeys = 128
)

// run executes a prefix of reqs, until their responses fill wire.MaxMultiBytes.
func (w *readWaves) run(ctx context.Context, reqs, resps [][]byte, read executeFunc) {
	for room := wire.MaxMultiBytes; len(reqs) > 0 && room > 0; {
		n := firstWaveKeys
		if mean := int(w.meanBytes.Load()); mean > 0 {
			n = min(max(room/mean, 1), maxWaveKeys)
		}
		n = min(n, len(reqs))
		read(ctx, reqs[:n], resps[:n])
		size := 0
		for _, resp := range resps[:n] {
			size += len(resp)
		}
		w.meanBytes.Store(int64(size / n))
		reqs, resps, room = reqs[n:], resps[n:], room-size
	}
}

// serveMulti serves a multi-key request on a cluster member.
func (c *Cluster) serveMulti(ctx context.Context, msg, dst []byte) []byte {
	if err := c.closed(); err != nil {
		c.node.refused.Add(1)
		return wire.AppendError(dst, err, false)
	}
	deadline := wire.DeadlineOf(ctx, wire.DefaultTimeout)
	execute := func(_ context.Context, reqs, resps [][]byte) { c.askAll(deadline, reqs, resps) }
	return c.node.serveMulti(ctx, msg, dst, execute, execute)
}

// askAll passes requests to the core as one batch, and waits for their responses, which arrive by
// the deadline.
func (c *Cluster) askAll(deadline time.Time, reqs, resps [][]byte) {
	var pending sync.WaitGroup
	started := make([][]byte, 0, len(reqs))
	deadlines := make([]time.Time, 0, len(reqs))
	answers := make([]func([]byte), 0, len(reqs))
	for i, req := range reqs {
		if resp, ok := c.TryCall(req, nil); ok {
			resps[i] = resp
			continue
		}
		started, deadlines = append(started, req), append(deadlines, deadline)
		answers = append(answers, func(resp []byte) {
			resps[i] = bytes.Clone(resp) // it is valid only during this call
			pending.Done()
		})
	}
	if len(started) > 0 {
		pending.Add(len(started))
		c.Start(started, deadlines, answers)
		pending.Wait()
	}
}

// maxMultiWorkers limits the goroutines of one multi-key request on a standalone node. They let
// disk reads overlap, and versioned keys share syncs.
const maxMultiWorkers = 64

// serveOps executes requests concurrently on a standalone node.
func (n *Node) serveOps(ctx context.Context, reqs, resps [][]byte) {
	var workers sync.WaitGroup
	var next atomic.Int64
	for range min(len(reqs), maxMultiWorkers) {
		workers.Go(func() {
			for i := int(next.Add(1)) - 1; i < len(reqs); i = int(next.Add(1)) - 1 {
				resps[i] = n.serveOp(ctx, reqs[i], nil)
			}
		})
	}
	workers.Wait()
}

// serveWrites executes writes on a standalone node. It applies those of unversioned keys without a
// sync, and then gives them the strictest durability that any of them requests.
func (n *Node) serveWrites(ctx context.Context, reqs, resps [][]byte) {
	var others [][]byte
	var otherIndexes, unsynced []int
	strictest, start := lsm.NoSync, time.Now()
	for i, req := range reqs {
		op, err := wire.DecodeOp(req)
		if err != nil || op.Kind != wire.KindWrite || op.HasContext || n.store.IsVersioned(op.Key) {
			others, otherIndexes = append(others, req), append(otherIndexes, i)
			continue
		}
		requested := op.Durability
		op.Durability = lsm.NoSync
		if err = n.admitOp(&op); err != nil {
			resps[i] = wire.AppendOpError(nil, err, false)
			continue
		}
		if resps[i], err = n.runOp(ctx, &op, nil); err != nil || requested == lsm.NoSync {
			n.countOp(wire.KindWrite, start, err)
			continue
		}
		unsynced = append(unsynced, i)
		if requested == lsm.Sync || strictest == lsm.NoSync {
			strictest = requested
		}
	}
	otherResps := make([][]byte, len(others))
	n.serveOps(ctx, others, otherResps)
	for j, i := range otherIndexes {
		resps[i] = otherResps[j]
	}
	err := standalone.Sync(n.db, strictest)
	for _, i := range unsynced {
		n.countOp(wire.KindWrite, start, err)
		if err != nil {
			resps[i] = wire.AppendOpError(nil, err, true)
		}
	}
}
