package netquic

import "time"

// This file is the server's half of timed requests, which the package documentation describes under
// "Deadlines". The server sends clock reports, and refuses requests that arrive too late. The
// client's half is in serverclock.go.
//
// A timed request carries a stamp, which is its send time on the server's clock. Its transit time
// is the time from that stamp to its arrival. A clock report gives the client a reading of the
// server's clock, for later stamps, and a recent transit time, for later margins.

const (
	// reportInterval is the time between periodic clock reports. A client assumes that the server's
	// clock runs slightly slow (see driftShare), so its stamps fall behind until the next report.
	reportInterval = 5 * time.Second
	// reportStep is the change in the transit time that a client learns of at once, so that its
	// margin grows before requests are refused.
	reportStep = baseMargin / 4
	// clockTolerance exceeds the resolution of every platform's clock.
	clockTolerance = 20 * time.Millisecond
)

// isTimely reports whether a timed request has arrived within both its timeout and its margin. If
// the transit time is negative, the client's bound on the clock is wrong, and the age of the
// request is unknown.
func isTimely(f frame, transit time.Duration) bool {
	return transit >= -clockTolerance && transit < fromMillis(min(f.millis, f.margin))
}

// checkArrival returns when the timeout of a request began, and whether the request may be
// executed. The argument read is the time at which the request was read from the stream.
//
// On a connection with timed requests, a clock report precedes every refusal, so the client's next
// attempt has a current reading. The greeting (see session.greet) has a zero timeout and is always
// refused, which gives the client its first report.
func (stream *serverStream) checkArrival(f frame, read time.Time) (began time.Time, ok bool) {
	began = read
	ok = f.millis != 0
	if !stream.conn.isTimed {
		return began, ok
	}

	// Earlier requests of the batch may have taken any time, so each one reads the clock.
	r := clockReport{reading: time.Since(stream.conn.epoch)}
	if f.isTimed {
		r.transit = r.reading - f.sent
		began = stream.conn.epoch.Add(min(f.sent, r.reading))
		ok = ok && isTimely(f, r.transit)
	}

	if !ok || (r.transit-time.Duration(stream.transit.Load())).Abs() > reportStep {
		stream.transit.Store(int64(max(r.transit, 0)))
		stream.responses = appendClockReport(stream.responses, r)
	}
	return began, ok
}

// reportClock sends the periodic clock report on each stream.
func (c *serverConn) reportClock() {
	isIdle := time.Since(time.Unix(0, c.lastActive.Load())) >= reportInterval
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, stream := range c.streams {
		if isIdle { // an old delay must not widen the margin of the next request
			stream.transit.Store(0)
		}
		r := clockReport{time.Since(c.epoch), time.Duration(stream.transit.Load())}
		if stream.out.trySend(appendClockReport(nil, r)) {
			c.server.counters.bytesOut.Add(responseBytes + reportBytes)
		}
	}
	if c.ctx.Err() == nil {
		c.reports.Reset(reportInterval)
	}
}
