package main

import (
	"context"
	"slices"
	"time"
)

// healthReport is what kvd health prints.
type healthReport struct {
	Health   severity  `json:"health"` // the worst of the troubles, "well" without any
	Nodes    int       `json:"nodes"`
	Answered int       `json:"answered"` // of these
	Troubles []trouble `json:"troubles"` // the worst first
	// Verified says that there is evidence that all keys can be read and written.
	Verified bool `json:"verified"`
}

const well severity = "well"

func makeHealthReport(nodes, answered int, troubles []trouble) *healthReport {
	slices.SortStableFunc(troubles, func(a, b trouble) int {
		switch {
		case a.Severity == b.Severity:
			return 0
		case a.Severity == critical:
			return -1
		}
		return 1
	})
	h := &healthReport{Health: well, Nodes: nodes, Answered: answered, Troubles: troubles}
	if len(troubles) > 0 {
		h.Health = troubles[0].Severity
	} else {
		h.Troubles = []trouble{}
	}
	return h
}

func (p *program) healthOf(ctx context.Context, n *reachedNode) (*healthReport, error) {
	if !n.inCluster {
		s, err := statusOf(ctx, n.client())
		if err != nil {
			return nil, err
		}
		h := makeHealthReport(1, 1, nodeTroubles(aloneTitle, &s, time.Now()))
		h.Verified = h.Health != critical
		return h, nil
	}
	c := p.clusterClient(n)
	defer c.Close() // nothing was written through it
	for began := time.Now(); ; {
		v, err := p.viewCluster(ctx, n, c)
		if err != nil {
			return nil, err
		}
		h := v.report()
		isPassing := h.Health == warning && len(v.lastingTroubles()) == 0
		if !isPassing || time.Since(began) > min(healthGrace, p.client.timeout/4) ||
			!sleep(ctx, healthRecheck) {
			return h, nil
		}
	}
}

func (v *clusterView) report() *healthReport {
	h := makeHealthReport(len(v.ring.Members), len(v.nodes), v.troubles())
	h.Verified = h.Health != critical && v.isServingVerified()
	return h
}

// healthError ends kvd health when something is wrong, which was printed.
type healthError struct{ h *healthReport }

func (e *healthError) Error() string {
	if e.h.Health == critical {
		return "critical issues found; some data cannot be read or written"
	}
	if !e.h.Verified {
		return "warnings found; some reads or writes may fail"
	}
	return "warnings found; reads and writes work"
}

// A trouble that is usually over in a moment is reported only if it outlasts healthGrace.
const (
	healthGrace   = 2 * time.Second
	healthRecheck = 200 * time.Millisecond
)

// CommandExitCode lets scripts tell warnings from critical issues.
func (e *healthError) CommandExitCode() int {
	if e.h.Health == warning {
		return exitLook
	}
	return exitFailed
}
