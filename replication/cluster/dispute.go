package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/core"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// dispute stops a cluster that was bootstrapped in the place of another one.
//
// If all initial members lose their disks while the other members are down, nothing tells their
// start from the very first one. They bootstrap a second cluster, which denies every key. That
// shows when a member of the former cluster connects to one of them as its peer. The node stores
// this claim, and refuses clients. It also publishes the claim in the cluster-wide settings, so
// that all other members do the same.
//
// Only an operator can know whether the second cluster was intended. To keep it, the operator
// dismisses the claim with [ring.Keep], which is stored and published in the same way. To return to
// the former cluster, the operator empties the nodes.
type dispute struct {
	self       ring.NodeID
	db         *lsm.DB
	membership *membership
	calls      *clientCalls
	log        *slog.Logger

	writing sync.Mutex // held while record is changed and stored
	record  atomic.Pointer[enrollment]

	refreshing  sync.Mutex
	refusal     atomic.Pointer[claimedError] // if set, client requests are rejected with it
	unpublished chan struct{}                // wakes run
}

// enrollment is what a disk knows about how it has entered its cluster. It is stored as JSON, and
// is zero for a disk that an earlier version has started on.
type enrollment struct {
	// Since is the time of the disk's first start, in Unix milliseconds. A clock cannot be far
	// behind unnoticed, because the certificates would not be valid yet.
	Since uint64 `json:"since"`
	// BootstrapAddr is the address at which the node has taken part in the bootstrap, or "".
	BootstrapAddr string `json:"bootstrap_addr,omitempty"`
	ring.Dispute
}

// loadEnrollment returns the enrollment of db. If the disk is new, it first stores one for the
// member self, which starts with the given version of the topology.
func loadEnrollment(db *lsm.DB, isNew bool, self ring.Member, version uint64) (*enrollment, error) {
	e := &enrollment{}
	if isNew {
		e.Since = uint64(time.Now().UnixMilli())
		if version == 1 {
			e.BootstrapAddr = self.Addr
		}
		return e, e.store(db)
	}

	text, err := db.Get(replica.EnrollmentKey)
	if err == nil {
		err = json.Unmarshal(text, e)
	}
	if err != nil && !errors.Is(err, lsm.ErrNotFound) {
		return nil, fmt.Errorf("read the enrollment of this node: %w", err)
	}
	return e, nil
}

func (e *enrollment) store(db *lsm.DB) error {
	text, err := json.Marshal(e)
	if err != nil {
		return err
	}
	var b lsm.Batch
	b.Put(replica.EnrollmentKey, text)
	return db.Apply(&b, lsm.Sync)
}

// hasBootstrappedAt reports whether the node is still at the address at which it has taken part in
// the bootstrap. A node that has joined or moved may have inherited its address from any cluster.
func (e *enrollment) hasBootstrappedAt(addr string) bool {
	return e.BootstrapAddr != "" && e.BootstrapAddr == addr
}

// claimedError rejects a client request. It wraps ErrDraining, so that clients try another node.
type claimedError struct {
	self  ring.NodeID
	claim ring.Claim
}

func (e *claimedError) Error() string {
	return fmt.Sprintf("%s serves no clients, because its cluster was bootstrapped "+
		"in the place of another one: "+ // wire value
		"%s. To return to that cluster and discard the data of this one, restart each node of "+
		"this one on an empty data directory with --join %s. To keep this cluster, stop the "+
		"members of the former one and run: kvd node keep", e.self, e.claim, e.claim.Addr)
}

func (e *claimedError) Unwrap() error { return wire.ErrDraining }

// check returns an error while a former cluster claims this one. It takes no lock.
func (d *dispute) check() error {
	if e := d.refusal.Load(); e != nil {
		return e
	}
	return nil
}

// state returns all that this node knows, and the settings that would tell the other members.
func (d *dispute) state() (all ring.Dispute, unpublished ring.Settings) {
	published := d.membership.Settings().Dispute()
	all = published.Merge(d.record.Load().Dispute)
	return all, all.ChangesFrom(published)
}

// refresh makes the node refuse or serve clients. It must follow each change of the record or of
// the topology.
func (d *dispute) refresh() {
	d.refreshing.Lock()
	defer d.refreshing.Unlock()

	all, unpublished := d.state()
	switch was := d.refusal.Load(); {
	case all.IsOpen() && (was == nil || was.claim != all.Claim):
		refusal := &claimedError{d.self, all.Claim}
		d.refusal.Store(refusal)
		d.log.Error("rejecting client requests", "reason", refusal)
	case !all.IsOpen() && was != nil:
		d.refusal.Store(nil)
		d.log.Info("serving client requests again: an operator has kept this cluster")
	}

	if len(unpublished) > 0 {
		select {
		case d.unpublished <- struct{}{}:
		default: // already signaled
		}
	}
}

// add merges news into the record. It takes effect before it is stored, and even if that fails.
func (d *dispute) add(news ring.Dispute) error {
	d.writing.Lock()
	defer d.writing.Unlock()

	next := *d.record.Load()
	next.Dispute = next.Merge(news)
	d.record.Store(&next)
	d.refresh()
	return next.store(d.db)
}

// noteClaim handles a call from a member of a former cluster, which repeats it every few seconds.
// It returns false if an operator has dismissed that cluster.
func (d *dispute) noteClaim(claim ring.Claim) bool {
	all, _ := d.state()
	if isDismissed := all.Dismisses(claim.Cluster); isDismissed || all.IsOpen() {
		return !isDismissed
	}
	if err := d.add(ring.Dispute{Claim: claim, Dismissed: all.Dismissed}); err != nil {
		d.log.Error("cannot store that a former cluster claims this node", "error", err)
	}
	return true
}

// run publishes the record until ctx is done.
func (d *dispute) run(ctx context.Context) {
	const pause = 200 * time.Millisecond
	for {
		select {
		case <-d.unpublished:
		case <-ctx.Done():
			return
		}
		for d.publish(ctx) != nil { // the voters may be unreachable
			select {
			case <-time.After(pause):
			case <-ctx.Done():
				return
			}
		}
	}
}

// publish makes one attempt to tell the other members what only this node knows.
func (d *dispute) publish(ctx context.Context) error {
	_, unpublished := d.state()
	if len(unpublished) == 0 {
		return nil
	}
	req, err := configureRequest(unpublished)
	if err != nil {
		return err
	}

	response := make(chan error, 1)
	d.calls.start([][]byte{req}, []time.Time{wire.DeadlineOf(ctx, wire.DefaultTimeout)},
		[]func([]byte){func(resp []byte) {
			_, err := wire.DecodeResponse(resp)
			response <- err
		}}, core.Accepted)
	select {
	case err = <-response:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// serveKeep serves a KindMembers request if it is a [ring.Keep]. The response is the claim that was
// open, which is zero if there was none.
func (d *dispute) serveKeep(ctx context.Context, req, dst []byte) (resp []byte, isKeep bool) {
	var change ring.Change
	op, err := wire.DecodeOp(req)
	if err != nil || json.Unmarshal(op.Change, &change) != nil || change.Do != ring.Keep {
		return dst, false
	}

	var open ring.Claim
	if all, _ := d.state(); all.IsOpen() {
		open = all.Claim
	}
	if !op.OnlyPlan {
		err = d.dismiss(ctx, open)
	}
	if err != nil {
		return wire.AppendError(dst, err), true
	}
	body, _ := json.Marshal(open) // it has only strings
	return append(append(dst, byte(wire.StatusOK)), body...), true
}

// dismiss applies the operator's decision to this node at once, because a cluster that has lost its
// voters can be recovered only through a node that serves.
func (d *dispute) dismiss(ctx context.Context, claim ring.Claim) error {
	if claim.Cluster != "" {
		if err := d.add(ring.Dispute{Dismissed: []string{claim.Cluster}}); err != nil {
			return err
		}
	}
	if err := d.publish(ctx); err != nil {
		return &ring.ChangeError{Reason: fmt.Sprintf("%s serves clients again, but the other "+
			"members follow only when a majority of the voters is running: %v", d.self, err)}
	}
	return nil
}
