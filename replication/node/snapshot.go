package node

import (
	"context"
	"time"

	"kvd/replication/access"
	"kvd/replication/internal/standalone"
	"kvd/replication/wire"
)

// serveSnapshot serves a KindSnapshot request on a standalone node. The server in front of the node
// checks each request against the current rights of its user, so a handle grants none.
func (n *Node) serveSnapshot(ctx context.Context, msg, dst []byte) []byte {
	r, err := wire.DecodeSnapshotRequest(msg)
	if err != nil {
		n.Counters.Malformed.Add(1)
		return wire.AppendError(dst, err)
	}
	if n.draining.Load() {
		n.Counters.Refused.Add(1)
		return wire.AppendError(dst, wire.ErrDraining)
	}

	// Like the pages of any other scan, the reads of a snapshot count as scans in the metrics.
	kind := wire.KindSnapshot
	if r.Step == wire.SnapshotPage || r.Step == wire.SnapshotRead {
		kind = wire.KindScan
	}

	start := time.Now()
	out, err := n.executeSnapshot(ctx, &r, append(dst, byte(wire.StatusOK)))
	n.Counters.Ops[kind].Record(time.Since(start), err == nil)
	if err != nil {
		return wire.AppendError(dst, err)
	}
	return out
}

func (n *Node) executeSnapshot(ctx context.Context, r *wire.SnapshotRequest, dst []byte) ([]byte,
	error) {
	user := access.UserOf(ctx)
	switch r.Step {
	case wire.SnapshotOpen:
		lease, err := n.leases.Open(n.store, user)
		return lease.AppendTo(dst), err
	case wire.SnapshotRelease:
		n.leases.Release(r.Handle, user)
		return dst, nil
	}

	snapshot, err := n.leases.Use(r.Handle, user)
	switch {
	case err != nil, r.Step == wire.SnapshotRenew:
		return dst, err
	case r.Step == wire.SnapshotRead:
		return n.inPageSlot(ctx, dst, func() ([]byte, error) {
			return appendKeys(dst, snapshot, r.Keys)
		})
	}
	page := wire.Request{Lower: r.Lower, Upper: r.Upper, Entries: r.Entries}
	return n.page(ctx, snapshot.Iter, &page, dst, &wire.Op{TellExpiry: true})
}

// appendKeys appends a page with the values of the first keys, and of at least one.
func appendKeys(dst []byte, snapshot *standalone.Snapshot, keys [][]byte) ([]byte, error) {
	start := len(dst)
	for i, key := range keys {
		values, err := snapshot.Values(key)
		if err != nil {
			return dst, err
		}
		longer := wire.AppendPair(dst, key, values, true) // true: with expiry times
		if i > 0 && len(longer)-start > wire.MaxPageBytes {
			break
		}
		dst = longer
	}
	return wire.AppendPageEnd(dst, nil), nil
}
