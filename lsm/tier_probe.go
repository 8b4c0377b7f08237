package lsm

import (
	"context"
	"errors"
	"slices"
	"time"

	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/remote"
)

// This file detects when the object store becomes unavailable and when it recovers. A probe is one
// request that only reads. Its result is kept in tierManager.outage, for the metrics and the log.
// The file also keeps compactions away from remote SSTables, those in the store, after a failure.

const (
	// storeProbeInterval is how often the store is probed while requests to it fail.
	storeProbeInterval = 5 * time.Second
	firstProbeWait     = time.Second // how long a store that does not respond delays Open
)

// start starts the goroutines of tm. If reads depend on the store, it waits briefly for the first
// probe and the first attempt to claim objects. As soon as Open returns, the metrics then report a
// missing store, and a copy is protected.
func (tm *tierManager) start() {
	tm.db.loops.Add(3)
	probed := make(chan struct{})
	claimed := make(chan struct{})
	go tm.watchStore(probed)
	go tm.claims.claimAfterOpen(0, claimed)
	if tm.anyRemoteTable() != nil {
		ctx, cancel := context.WithTimeout(tm.db.ctx, firstProbeWait)
		defer cancel()
		for _, done := range []chan struct{}{probed, claimed} {
			select {
			case <-done:
			case <-ctx.Done():
			}
		}
	}
	go tm.loop()
}

// startReadOnly is start for a read-only database, which only claims objects. Most such databases
// are open for a moment, and should leave nothing in the store, so the claim is delayed.
func (tm *tierManager) startReadOnly() {
	tm.db.loops.Add(1)
	go tm.claims.claimAfterOpen(tm.checkInterval(), make(chan struct{}))
}

// watchStore keeps tm.outage up to date. It probes the store at the start, because cold data may
// not be read for days, and then closes probed. Later it probes only after failures, because
// requests cost money.
func (tm *tierManager) watchStore(probed chan<- struct{}) {
	defer tm.db.loops.Done()
	tm.probeStore()
	close(probed)
	for {
		if tm.outage.Load() == nil { // no timer runs meanwhile, so an idle database is not woken
			select {
			case <-tm.db.done:
				return
			case <-tm.cache.Failed:
			}
		}

		select {
		case <-tm.db.done:
			return
		case <-time.After(storeProbeInterval):
		}

		select {
		case <-tm.cache.Failed: // this probe also covers the failures during the pause
		default:
		}
		tm.probeStore()
	}
}

// probeStore looks for the object of one remote SSTable, or begins a listing if there is none.
//
// The store may be a directory on a hung file server, which ignores deadlines. The request
// therefore runs on its own goroutine, so that it cannot block Close. After the timeout, probeStore
// reports an outage but keeps waiting, so that hung requests do not accumulate.
func (tm *tierManager) probeStore() {
	t := tm.anyRemoteTable()
	probe := tm.tryListing
	if t != nil {
		probe = t.findObject
	}

	result := make(chan error, 1)
	go func() { result <- probe() }()
	for overdue := time.After(remote.RequestTimeout); ; {
		select {
		case <-tm.db.done:
			return

		case <-overdue:
			tm.recordProbe(remote.AsUnavailable(context.DeadlineExceeded))

		case err := <-result:
			if tm.stopped.Load() { // RemoveObjects may have deleted the object
				return
			}
			if err != nil {
				tm.cache.Failures.Add(1)
			}
			if t != nil {
				t.reportError(err)
			}
			tm.recordProbe(err)
			return
		}
	}
}

// tryListing requests the first of this database's objects, which tests the bucket and the
// credentials without a write.
func (tm *tierManager) tryListing() error {
	ctx, cancel := context.WithTimeout(tm.db.ctx, remote.RequestTimeout)
	defer cancel()
	tm.cache.Requests.Add(1)
	for _, err := range tm.db.opts.Tier.Store.List(ctx, manifest.ObjectPrefix(tm.owner.Load())) {
		return remote.AsUnavailable(err)
	}
	return nil
}

// recordProbe records the result of a probe, which may begin or end an outage.
func (tm *tierManager) recordProbe(err error) {
	if errors.Is(err, ErrTierAway) {
		tm.outage.Store(&err)
		tm.logOutcome(err)
	} else if tm.outage.Swap(nil) != nil {
		tm.moveFailure.Store(nil) // the next attempt to move may be minutes away
		tm.logOutcome(err)
	}
}

// anyRemoteTable returns an SSTable that is in the store, or nil. It does not keep it open.
func (tm *tierManager) anyRemoteTable() *table {
	s := tm.db.acquireState()
	if s == nil {
		return nil
	}
	defer tm.db.releaseState(s)
	for _, tables := range s.version.tables {
		if at := slices.IndexFunc(tables, (*table).inStore); at >= 0 {
			return tables[at]
		}
	}
	return nil
}

// logOutcome logs the result of moveTables or probeStore. It logs an outage only when it begins and
// when it ends.
func (tm *tierManager) logOutcome(err error) {
	switch {
	case tm.db.ctx.Err() != nil:
		// Close has canceled the work, which is not a failure.
	case errors.Is(err, ErrTierAway):
		if !tm.loggedOutage.Swap(true) {
			tm.db.log.Warn("object store is unavailable; reads of remote SSTables will fail",
				"error", err)
		}
	case err != nil:
		tm.db.log.Error("cannot move SSTables to or from the object store; retrying", "error", err)
	case tm.outage.Load() == nil:
		if tm.loggedOutage.Swap(false) {
			tm.db.log.Info("object store is available again")
		}
	}
}

// isUnavailableLocked reports whether compactions must avoid remote SSTables. The caller holds
// DB.mu.
func (tm *tierManager) isUnavailableLocked() bool { return time.Now().Before(tm.unavailableUntil) }

// setUnavailableLocked makes compactions avoid remote SSTables for unavailablePause, and wakes them
// afterward. The caller holds DB.mu.
func (tm *tierManager) setUnavailableLocked() {
	tm.unavailableUntil = time.Now().Add(unavailablePause)
	time.AfterFunc(unavailablePause, tm.db.wake)
}
