package executor

import (
	"context"
	"slices"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// A slow command that has met a conflict holds its keys, which means that their leaders defer other
// writes to them; see client.Txn.Hold. A hold expires soon, so it is renewed while the command
// runs.

const (
	// renewInterval is well below the time for which client.Txn.Hold lasts.
	renewInterval = 30 * time.Millisecond
	// No renewal starts while those in flight have reached one of these limits. The memory budget
	// counts renewals but never delays them, and a renewal of thousands of keys needs megabytes and
	// takes longer than renewInterval.
	maxRenewals    = 16
	maxRenewedKeys = 1024
)

// holdRenewal keeps the keys of a slow command held while the command runs.
type holdRenewal struct {
	stop context.CancelFunc

	mu       sync.Mutex
	checks   []client.Check
	inFlight int // renewals without a response
}

// renewHolds starts the renewals. The leader renews a hold when the request arrives, so they do not
// wait for each other's responses. They ignore failures, which can only cause a conflict.
func renewHolds(ctx context.Context, store frontend.Store) *holdRenewal {
	running, stop := context.WithCancel(ctx)
	h := &holdRenewal{stop: stop}
	var renew func()
	renew = func() {
		if running.Err() != nil {
			return
		}
		time.AfterFunc(renewInterval, renew)
		if checks := h.begin(); len(checks) > 0 {
			defer h.end()
			_, _ = store.Transact(ctx, client.Txn{Checks: checks, Hold: true})
		}
	}
	time.AfterFunc(renewInterval, renew)
	return h
}

// begin returns the checks of the next renewal, or nil if it is skipped.
func (h *holdRenewal) begin() []client.Check {
	h.mu.Lock()
	defer h.mu.Unlock()
	keys := len(h.checks)
	if keys == 0 || h.inFlight >= maxRenewals || h.inFlight*keys >= maxRenewedKeys {
		return nil
	}
	h.inFlight++
	return slices.Clone(h.checks)
}

// end records that a renewal is no longer in flight.
func (h *holdRenewal) end() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.inFlight--
}

// add includes keys in all later renewals.
func (h *holdRenewal) add(keys []*entry) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.checks = append(h.checks, checksOf(keys)...)
}
