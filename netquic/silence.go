package netquic

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/roundtrip"
)

// A server that is killed, stopped or cut off sends no notice, and its connection times out only
// after many seconds. While a response is due and no packet arrives, a client that has other
// servers to turn to therefore pings this one, and counts for how long it is silent. Packets,
// unlike responses, do not wait for a disk or behind a large value.
//
// The client checks for new packets at each roundtrip.CheckInterval, and measures time in these
// checks. The server is silent after roundtrip.SilenceLimit without a packet. It then remains
// suspect for a while, even if packets arrive again, and callers prefer other servers.
const (
	// A server that was silent remains suspect for suspectChecks checks, which is 2 s.
	suspectChecks = 100
	// idleChecks is how many checks are omitted after a packet from a suspect server, if no call
	// waits for it. The pings of many clients would otherwise keep a slow server busy.
	idleChecks = 4
	// A suspect server gets calls only if the others are suspect too, and repeating a call would
	// then only add to their load. Such calls tolerate lastResortFactor times the usual silence.
	lastResortFactor = 7
	// Once the server has been silent for redialChecks further checks, or 2 s, new calls use a new
	// connection. The server's name may have another address by then, and there may be no process
	// at the old address that would reset the connection.
	redialChecks = 100
)

var (
	errSilent       = errors.New("the server has stopped responding")
	errNotConnected = errors.New("no connection")
)

// CallOnce is like CallBy, for a caller that can turn to another server. It does not connect, and
// does not repeat a request that this server has not executed. If isRepeatable is set, it also ends
// as soon as the server is silent, with an unknown outcome.
func (c *Client) CallOnce(ctx context.Context, deadline time.Time, req, dst []byte,
	isRepeatable bool) ([]byte, error) {
	if isRepeatable {
		return c.callBy(ctx, deadline, req, dst, untilSilent)
	}
	return c.callBy(ctx, deadline, req, dst, untilClosed)
}

// IsSuspect reports whether the server has been silent during a CallOnce, and has not responded
// promptly for 2 s since. Other servers should then be tried first.
func (c *Client) IsSuspect() bool {
	s := c.links[0].current.Load()
	return s != nil && s.detector.isSuspect.Load()
}

// MinRoundTrip returns the shortest recent round trip to the server, or 0 before the first CallOnce
// on the current connection.
func (c *Client) MinRoundTrip() (roundTrip time.Duration) {
	if s := c.links[0].current.Load(); s != nil {
		roundTrip, _ = s.detector.minRTT.Get()
	}
	return roundTrip
}

// persistence is how long a call keeps trying one server.
type persistence uint8

const (
	untilDeadline persistence = iota // across reconnections
	untilClosed                      // until the connection ends
	untilSilent                      // until the connection ends or the server is silent
)

// silenceDetector watches one session, which is one established connection; see session.go. It
// counts its own checks instead of time, so that a pause of this process is not taken for a failure
// of the server.
type silenceDetector struct {
	isArmed   atomic.Bool // the timer is set, or check is running
	isSuspect atomic.Bool
	silences  atomic.Uint32 // how often failRepeatable has run

	mu          sync.Mutex
	timer       *time.Timer
	epoch       time.Time // origin of the times of minRTT
	minRTT      roundtrip.Minimum
	lastRTTs    [2]time.Duration // see noteRoundTrip
	packets     uint64           // received by the last check
	quietChecks int              // consecutive checks without a packet
	suspectLeft int              // remaining checks for which the server is suspect
	wasSuspect  bool             // the server was already suspect at its last packet
	hasGivenUp  bool             // the session takes no new calls, and closes after its last one
}

// noteRoundTrip adds QUIC's latest round-trip sample to minRTT. QUIC's own minimum is not used,
// because it never expires. The latest sample stays the same until the next acknowledgment, and
// must count only once. A new sample with an equal value is recognized because it still moves the
// smoothed estimate.
func (d *silenceDetector) noteRoundTrip(latest, smoothed time.Duration) {
	if now, rtts := time.Since(d.epoch), [2]time.Duration{latest, smoothed}; rtts != d.lastRTTs {
		d.lastRTTs = rtts
		d.minRTT.Add(now-latest, now)
	}
}

// watchSilence starts the checks, unless they are running. The caller's call must already count as
// in flight, because checkSilence stops when there is none.
func (s *session) watchSilence() {
	d := &s.detector
	if d.isArmed.Load() || d.isArmed.Swap(true) {
		return
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	stats := s.conn.ConnectionStats()
	d.packets = stats.PacketsReceived
	d.quietChecks = 0
	d.wasSuspect = false
	if d.timer == nil {
		d.timer = stoppedTimer(s.checkSilence)
		d.epoch = time.Now()
		d.minRTT.Set(stats.MinRTT, 0)
	}
	d.timer.Reset(roundtrip.CheckInterval)
}

// checkSilence is one check. It runs on the detector's timer, and sets that timer again as long as
// calls are in flight or the server is suspect.
func (s *session) checkSilence() {
	d := &s.detector
	d.mu.Lock()
	defer d.mu.Unlock()

	stats := s.conn.ConnectionStats()
	d.quietChecks++
	if stats.PacketsReceived != d.packets {
		d.packets = stats.PacketsReceived
		d.quietChecks = 0
		d.wasSuspect = d.suspectLeft > 0
		d.noteRoundTrip(stats.LatestRTT, stats.SmoothedRTT)
	}

	checks := 1 // the number of intervals until this method runs again
	if d.quietChecks == 0 && d.suspectLeft > 1+idleChecks && s.inFlight.Load() == 0 {
		checks += idleChecks
	}
	d.suspectLeft = max(d.suspectLeft-checks, 0)
	d.wasSuspect = d.wasSuspect && d.suspectLeft > 0

	// limit is the number of checks without a packet after which the server is silent. Repeatable
	// calls (see CallOnce) fail at every multiple of it, so those that began while the server was
	// already silent fail after a further period.
	minRTT, _ := d.minRTT.Get()
	limit := int(roundtrip.SilenceLimit(minRTT) / roundtrip.CheckInterval)
	if d.quietChecks >= limit {
		d.suspectLeft = suspectChecks
		d.isSuspect.Store(true)
		isPeriodOver := d.quietChecks%limit == 0
		isTolerated := d.wasSuspect && d.quietChecks < lastResortFactor*limit
		if isPeriodOver && !isTolerated {
			s.failRepeatable()
		}
		d.hasGivenUp = d.hasGivenUp || d.quietChecks >= limit+redialChecks
	}

	if d.hasGivenUp {
		d.suspectLeft = suspectChecks // keeps the checks running
		s.retired.Store(true)
		if s.inFlight.Load() == 0 {
			s.close(ReasonDone, "", errSilent)
		}
	}

	if s.isClosed() {
		d.suspectLeft = 0
	}

	d.isSuspect.Store(d.suspectLeft > 0)
	if d.suspectLeft == 0 {
		// Stop checking unless a call is in flight. Disarming comes first, so a call that begins
		// now either finds the detector disarmed and arms it, or is seen below.
		d.isArmed.Store(false)
		if s.isClosed() || s.inFlight.Load() == 0 || d.isArmed.Swap(true) {
			return
		}
	}

	// Ping when a round trip has passed without a packet. One ping in each period is enough,
	// because QUIC retransmits it.
	if d.quietChecks%limit == 1+int(minRTT/roundtrip.CheckInterval) {
		s.ping()
	}
	d.timer.Reset(time.Duration(checks) * roundtrip.CheckInterval)
}

// declareSilent acts on a silence that the heartbeat has found; see idlecall.go. The checks then
// decide when the server is no longer suspect.
func (s *session) declareSilent() {
	d := &s.detector
	d.mu.Lock()
	d.suspectLeft = suspectChecks
	d.isSuspect.Store(true)
	s.failRepeatable()
	d.mu.Unlock()

	s.watchSilence()
}

// ping makes the server send a packet. Every release responds to a request with a zero timeout, and
// does not execute it.
func (s *session) ping() { s.streams[0].out.trySend(appendRequest(nil, pingID, 0, nil)) }

// pingID is the request ID of a ping. No call has it.
const pingID = 0

// failRepeatable fails the calls that wait only until the server is silent. Each call in flight has
// a slot, whose state is its request ID. Only the goroutine that claims the slot may end the call;
// see call.go.
func (s *session) failRepeatable() {
	s.detector.silences.Add(1)
	for _, stream := range s.streams {
		for _, slot := range *stream.slots.Load() {
			id := slot.state.Load()
			if id == callFree || id == callClaimed || !slot.isRepeatable.Load() {
				continue
			}
			if !slot.claim(id) { // the call has just ended
				continue
			}

			slot.err = errSilent
			slot.inDoubt = true
			slot.done <- struct{}{}
		}
	}
}
