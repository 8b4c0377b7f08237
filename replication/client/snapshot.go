package client

import (
	"bytes"
	"context"
	"errors"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Snapshot is the data of a standalone node at one moment. Values that were alive then stay
// visible. It is safe for concurrent use.
//
// The node keeps the snapshot under a lease, which the client renews in the background, so a reader
// may pause. If the lease ends nevertheless, as when the node restarts, reads fail. They never
// continue on newer data.
type Snapshot struct {
	c            *ClusterClient
	handle       wire.SnapshotHandle
	lower, upper []byte

	stop     context.CancelFunc
	released chan struct{}
}

// releaseTimeout limits the wait for a release. Without one, the lease ends by itself.
const releaseTimeout = 2 * time.Second

// Snapshot takes a snapshot for reading the keys in [lower, upper). It lasts until Close is called
// or ctx is done. It returns ErrNoCluster if the node runs version 1.2, which has no snapshots. A
// cluster has none either, and rejects the request.
func (c *ClusterClient) Snapshot(ctx context.Context, lower, upper []byte) (*Snapshot, error) {
	r, err := c.currentRing(ctx, wire.DeadlineOf(ctx, c.Timeout))
	if err != nil {
		return nil, err
	}

	open := wire.SnapshotRequest{Step: wire.SnapshotOpen, Lower: lower, Upper: upper}
	if isEmptyRange(lower, upper) { // the node needs a key by which to check the user's rights
		open.Upper = append(bytes.Clone(lower), 0)
	}
	body, err := c.call(ctx, open.Op())
	if r.IsStandalone && errors.Is(wire.Cause(err), errors.ErrUnsupported) {
		return nil, errors.Join(ErrNoCluster, err)
	}
	if err != nil {
		return nil, err
	}
	lease, err := wire.DecodeSnapshotLease(body)
	if err != nil {
		return nil, err
	}

	s := &Snapshot{c: c, handle: lease.Handle, lower: bytes.Clone(lower),
		upper: bytes.Clone(upper), released: make(chan struct{})}
	ctx, s.stop = context.WithCancel(ctx)
	go s.hold(ctx, lease.Period)
	return s, nil
}

// hold renews the lease until ctx is done, and then releases it. It ignores errors, because the
// next read reports a lease that has ended.
func (s *Snapshot) hold(ctx context.Context, period time.Duration) {
	defer close(s.released)
	const renewals = 6 // in a period, so that several may fail
	for sleep(ctx, period/renewals); ctx.Err() == nil; sleep(ctx, period/renewals) {
		_, _ = s.call(ctx, wire.SnapshotRequest{Step: wire.SnapshotRenew})
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()
	_, _ = s.call(ctx, wire.SnapshotRequest{Step: wire.SnapshotRelease})
}

func (s *Snapshot) call(ctx context.Context, r wire.SnapshotRequest) ([]byte, error) {
	r.Handle = s.handle
	return s.c.call(ctx, r.Op())
}

// Close releases the snapshot.
func (s *Snapshot) Close() {
	s.stop()
	<-s.released
}

// Scan is like [ClusterClient.ScanValues] for the range of the snapshot, with
// [ReadOptions.WithRecords].
func (s *Snapshot) Scan(ctx context.Context, fn func(key []byte, v Values) error) error {
	all := []ring.Partition{wire.AllKeys}
	o := ReadOptions{WithRecords: true}
	return s.c.scanWith(ctx, s.callPage, all, s.lower, s.upper, 0, o, fn)
}

// callPage is the pageFunc of a snapshot.
func (s *Snapshot) callPage(ctx context.Context, op *wire.Op, _ []ring.Partition) ([]byte, []span,
	error) {
	op.TellExpiry = true
	body, err := s.call(ctx, wire.SnapshotRequest{Step: wire.SnapshotPage, Lower: op.Lower,
		Upper: op.Upper, Entries: op.Limit})
	return body, nil, err
}

// GetAll returns the values of the keys, which may lie outside the range of the snapshot. Only All
// and Expires are set in them.
func (s *Snapshot) GetAll(ctx context.Context, keys [][]byte) (all []Values, _ error) {
	for len(all) < len(keys) {
		done := len(all)
		wanted := keys[done:min(len(keys), done+wire.MaxSnapshotKeys)]
		body, err := s.call(ctx, wire.SnapshotRequest{Step: wire.SnapshotRead, Keys: wanted})
		if err != nil {
			return nil, err
		}

		p := wire.ReadClusterPage(body, true) // true: it has expiry times
		for _, key := range wanted {
			if !p.Next() || !bytes.Equal(p.Key, key) {
				break
			}
			all = append(all, distinct(p.Values, p.Expires))
		}
		if len(all) == done {
			return nil, &wire.MessageError{Kind: wire.KindSnapshot, Reason: "page does not advance"}
		}
	}
	return all, nil
}
