package node

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/replication/internal/standalone"
	"kvd/replication/wire"
)

// A node unpacks a multi-key request and executes each element as an ordinary request, so each key
// has the guarantees of one, and is counted as one in the metrics. The elements start together, and
// therefore share peer packets and syncs.

// ExecuteFunc executes requests concurrently, and stores their responses at the same indexes. It
// discards a response that does not fit in space as soon as it arrives.
type ExecuteFunc func(ctx context.Context, reqs, resps [][]byte, space *ResponseSpace)

// MultiFuncs execute the elements of multi-key requests.
type MultiFuncs struct {
	Read, Write ExecuteFunc
	// ReadSmall is optional. It gets the first maxSmallReads reads at once, and leaves those
	// without a response whose values may be large.
	ReadSmall ExecuteFunc
}

// maxSmallReads covers a request of the Go client.
const maxSmallReads = 128

// ServeMulti serves a multi-key request with the functions for its kind.
func (n *Node) ServeMulti(ctx context.Context, msg, dst []byte, f MultiFuncs) []byte {
	reqs, err := wire.DecodeMulti(msg)
	if err != nil {
		n.Counters.Malformed.Add(1)
		return wire.AppendError(dst, err)
	}
	kind := wire.Kind(msg[0])
	resps := make([][]byte, len(reqs))
	if kind == wire.KindMultiWrite {
		f.Write(ctx, reqs, resps, nil)
	} else {
		readInWaves(standalone.WithReadLimit(ctx, wire.MaxMultiBytes), reqs, resps, f)
	}
	return wire.AppendMultiResponse(dst, kind, resps)
}

// ResponseSpace counts the bytes that remain in the response to a multi-key read. The count becomes
// negative when a read does not fit. A nil ResponseSpace is unlimited.
type ResponseSpace struct {
	atomic.Int64
	lease *budget.Lease // holds the responses that fit
}

// Take reserves space for resp, and reports whether it fits. A read that was refused for overload
// is omitted like one that does not fit. In both cases the space becomes negative, so that
// readInWaves starts no further reads.
func (r *ResponseSpace) Take(resp []byte) bool {
	if r == nil {
		return true
	}
	isRefused := wire.Status(resp[0]) == wire.StatusOverloaded
	if !isRefused && r.Add(-int64(len(resp))) >= 0 && r.lease.TryAdd(len(resp)) {
		return true
	}
	r.Store(-1)
	return false
}

const (
	firstWaveKeys = 16
	// waveGrowth and maxWaveKeys bound the memory if large values follow small ones.
	waveGrowth  = 4
	maxWaveKeys = 64
)

// readInWaves executes a prefix of reqs, until their responses fill wire.MaxMultiBytes. The size of
// a value is unknown until it has been read, so the reads start in waves that are expected to fit,
// judging by the previous wave of the same request. No wave starts after half of the time, because
// its reads might time out, whereas the client repeats omitted reads with a timeout of their own.
func readInWaves(ctx context.Context, reqs, resps [][]byte, f MultiFuncs) {
	space := ResponseSpace{lease: budget.LeaseOf(ctx)}
	space.Store(wire.MaxMultiBytes)
	halfTime := time.Now().Add(time.Until(wire.DeadlineOf(ctx, wire.DefaultTimeout)) / 2)
	if n := min(len(reqs), maxSmallReads); f.ReadSmall != nil && n > 0 {
		f.ReadSmall(ctx, reqs[:n], resps[:n], &space)
	}

	var unread []int
	for i := range resps {
		if resps[i] == nil {
			unread = append(unread, i)
		}
	}
	for n := firstWaveKeys; len(unread) > 0 && space.Load() > 0; {
		n = min(n, len(unread))
		wave := make([][]byte, 2*n) // the requests, and then their responses
		for j, i := range unread[:n] {
			wave[j] = reqs[i]
		}
		before := space.Load()
		f.Read(ctx, wave[:n], wave[n:], &space)
		for j, i := range unread[:n] {
			resps[i] = wave[n+j]
		}
		if time.Now().After(halfTime) {
			return
		}

		unread = unread[n:]
		left := max(space.Load(), 0)
		mean := max((before-left)/int64(n), 1)
		n = min(max(int(left/mean), 1), waveGrowth*n, maxWaveKeys)
	}
}

// maxMultiWorkers limits the goroutines of one multi-key request on a standalone node. They let
// disk reads overlap, and versioned keys share syncs.
const maxMultiWorkers = 64

// serveOps executes requests concurrently on a standalone node.
func (n *Node) serveOps(ctx context.Context, reqs, resps [][]byte, space *ResponseSpace) {
	var workers sync.WaitGroup
	var next atomic.Int64
	for range min(len(reqs), maxMultiWorkers) {
		workers.Go(func() {
			for i := int(next.Add(1)) - 1; i < len(reqs); i = int(next.Add(1)) - 1 {
				if resp := n.serveOp(ctx, reqs[i], nil); space.Take(resp) {
					resps[i] = resp
				}
			}
		})
	}
	workers.Wait()
}

// serveWrites executes writes on a standalone node. It applies those of unversioned keys without a
// sync, and then gives them the strictest durability that any of them requests.
func (n *Node) serveWrites(ctx context.Context, reqs, resps [][]byte, _ *ResponseSpace) {
	var others [][]byte
	var otherIndexes, unsynced []int
	strictest := lsm.NoSync
	start := time.Now()
	for i, req := range reqs {
		op, err := wire.DecodeOp(req)
		// Anything but a plain write of an unversioned key takes the ordinary path below.
		if err != nil || op.Kind != wire.KindWrite || op.HasContext || n.store.IsVersioned(op.Key) {
			others = append(others, req)
			otherIndexes = append(otherIndexes, i)
			continue
		}

		requested := op.Durability
		op.Durability = lsm.NoSync
		if err = n.admitOp(&op); err != nil {
			resps[i] = wire.AppendOpError(nil, err)
			continue
		}

		resps[i], err = n.runOp(ctx, &op, nil)
		if err != nil || requested == lsm.NoSync {
			n.countOp(wire.KindWrite, start, err)
			continue
		}

		unsynced = append(unsynced, i)
		if requested == lsm.Sync || strictest == lsm.NoSync {
			strictest = requested
		}
	}

	otherResps := make([][]byte, len(others))
	n.serveOps(ctx, others, otherResps, nil)
	for j, i := range otherIndexes {
		resps[i] = otherResps[j]
	}

	err := standalone.Sync(n.db, strictest)
	for _, i := range unsynced {
		n.countOp(wire.KindWrite, start, err)
		if err != nil {
			resps[i] = wire.AppendOpWriteError(nil, err)
		}
	}
}
