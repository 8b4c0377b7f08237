package netquic

import "time"

const (
	// reportInterval limits the time that a client's deadlines lose to the allowance for drift.
	reportInterval = 5 * time.Second
	// reportStep is the change in the transit time that a client learns of at once, so that its
	// margin grows before requests are refused.
	reportStep = baseMargin / 4
	// clockTolerance exceeds the resolution of every platform's clock.
	clockTolerance = 20 * time.Millisecond
)

// isTimely reports whether a timed request may be executed after its transit time. If that is
// negative, the client's bound on the clock is wrong, and the age of the request is unknown.
func isTimely(f frame, transit time.Duration) bool {
	return transit >= -clockTolerance && transit < fromMillis(min(f.millis, f.margin))
}

// arrive returns when the timeout of a request began, and whether the request may be executed. read
// is when its batch was read. A clock report precedes every refusal, including that of the
// greeting, so the client's next attempt has a current reading.
func (l *serverStream) arrive(f frame, read time.Time) (began time.Time, ok bool) {
	began = read
	ok = f.millis != 0
	if !l.c.isTimed {
		return began, ok
	}

	// Earlier requests of the batch may have taken any time, so each one reads the clock.
	r := clockReport{reading: time.Since(l.c.epoch)}
	if f.isTimed {
		r.transit = r.reading - f.sent
		began = l.c.epoch.Add(min(f.sent, r.reading))
		ok = ok && isTimely(f, r.transit)
	}

	if !ok || (r.transit-time.Duration(l.transit.Load())).Abs() > reportStep {
		l.transit.Store(int64(max(r.transit, 0)))
		l.responses = appendClockReport(l.responses, r)
	}
	return began, ok
}

// reportClock sends the periodic clock report on each stream.
func (c *serverConn) reportClock() {
	isIdle := time.Since(time.Unix(0, c.lastActive.Load())) >= reportInterval
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, l := range c.streams {
		if isIdle { // an old delay must not widen the margin of the next request
			l.transit.Store(0)
		}
		r := clockReport{time.Since(c.epoch), time.Duration(l.transit.Load())}
		if l.out.trySend(appendClockReport(nil, r)) {
			c.s.counters.bytesOut.Add(responseBytes + reportBytes)
		}
	}
	if c.ctx.Err() == nil {
		c.reports.Reset(reportInterval)
	}
}
