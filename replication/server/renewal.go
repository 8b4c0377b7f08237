package server

import (
	"context"
	"log/slog"
	"time"

	"kvd/netquic"
)

// renewalPeriod is the interval at which the certificate files are checked for changes.
const renewalPeriod = time.Minute

// certificateWatcher returns a task that reloads the node's certificate when its files change. All
// ports share the identity, so all of them use the new certificate.
func (s *settings) certificateWatcher(id *netquic.ClusterIdentity) func(ctx context.Context) {
	return (&renewal{id: id, log: s.Logger, onNewKey: s.Hooks.KeyChanged}).watch
}

func (r *renewal) watch(ctx context.Context) {
	tick := time.NewTicker(renewalPeriod)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			r.poll()
		case <-ctx.Done():
			return
		}
	}
}

type renewal struct {
	id        *netquic.ClusterIdentity
	log       *slog.Logger
	onNewKey  func(netquic.Pin) // called when the public key changes; may be nil
	lastError string            // the last error that was logged
}

func (r *renewal) poll() {
	before := r.id.Pin()
	changed, err := r.id.Renew()
	switch {
	case err != nil && err.Error() != r.lastError:
		r.lastError = err.Error()
		r.log.Warn("the certificate on disk cannot be used; the node keeps its current certificate",
			"error", err, "expires", r.id.Expires())
	case err == nil:
		r.lastError = ""
	}

	if changed {
		r.log.Info("loaded a new certificate", "expires", r.id.Expires(), "pin",
			r.id.Pin().String())
	}
	if pin := r.id.Pin(); pin != before && r.onNewKey != nil {
		r.onNewKey(pin)
	}
}
