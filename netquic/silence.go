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
const (
	// suspectChecks is for how many checks, or 2 s, a server that was silent remains suspect.
	suspectChecks = 100
	// idleChecks is how many checks are omitted after a packet from a suspect server, if no call
	// waits for it. The pings of many clients would otherwise keep a slow server busy.
	idleChecks = 4
	// A suspect server gets calls only if the others are suspect too, and repeating a call would
	// then only add to their load. Such calls tolerate lastResortFactor times the usual silence.
	lastResortFactor = 7
	// After redialChecks further checks, or 2 s, new calls use a new connection. The server's name
	// may have another address by then, and no process at the old one resets the connection.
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
	untilDeadline persistence = iota
	untilClosed               // until the connection ends
	untilSilent
)

// silenceDetector watches one session. It counts its own checks instead of time, so that a pause
// of this process is not taken for a failure of the server.
type silenceDetector struct {
	isArmed   atomic.Bool // the timer is set, or check is running
	isSuspect atomic.Bool
	silences  atomic.Uint32 // calls of endRepeatable

	mu         sync.Mutex
	timer      *time.Timer
	born       time.Time // origin of the times of minRTT
	minRTT     roundtrip.Minimum
	lastRTTs   [2]time.Duration // see noteRoundTrip
	packets    uint64           // received by the last check
	quiet      int              // consecutive checks without a packet
	suspect    int              // remaining checks for which the server is suspect
	wasSuspect bool             // when the last packet arrived
	hasGivenUp bool             // the session is retired, and closes when its last call has ended
}

// noteRoundTrip takes the latest sample of QUIC, whose own minimum never expires. That sample stays
// the same until the next acknowledgment, and must count only once. An equal sample that is new
// still moves the smoothed estimate.
func (d *silenceDetector) noteRoundTrip(latest, smoothed time.Duration) {
	if now, rtts := time.Since(d.born), [2]time.Duration{latest, smoothed}; rtts != d.lastRTTs {
		d.lastRTTs = rtts
		d.minRTT.Add(now-latest, now)
	}
}

// watch starts the checks, unless they are running. The caller's call counts as waiting already.
func (s *session) watch() {
	d := &s.detector
	if d.isArmed.Load() || d.isArmed.Swap(true) {
		return
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	stats := s.qc.ConnectionStats()
	d.packets = stats.PacketsReceived
	d.quiet = 0
	d.wasSuspect = false
	if d.timer == nil {
		d.timer = stoppedTimer(s.checkSilence)
		d.born = time.Now()
		d.minRTT.Set(stats.MinRTT, 0)
	}
	d.timer.Reset(roundtrip.CheckInterval)
}

func (s *session) checkSilence() {
	d := &s.detector
	d.mu.Lock()
	defer d.mu.Unlock()

	stats := s.qc.ConnectionStats()
	d.quiet++
	if stats.PacketsReceived != d.packets {
		d.packets = stats.PacketsReceived
		d.quiet = 0
		d.wasSuspect = d.suspect > 0
		d.noteRoundTrip(stats.LatestRTT, stats.SmoothedRTT)
	}

	checks := 1 // that pass until the next call of this method
	if d.quiet == 0 && d.suspect > 1+idleChecks && s.waiting.Load() == 0 {
		checks += idleChecks
	}

	d.suspect = max(d.suspect-checks, 0)
	d.wasSuspect = d.wasSuspect && d.suspect > 0
	// Calls that began while the server was silent end after a further period.
	minRTT, _ := d.minRTT.Get()
	limit := int(roundtrip.SilenceLimit(minRTT) / roundtrip.CheckInterval)
	if d.quiet >= limit {
		d.suspect = suspectChecks
		d.isSuspect.Store(true)
		if d.quiet%limit == 0 && (!d.wasSuspect || d.quiet >= lastResortFactor*limit) {
			s.endRepeatable()
		}
		d.hasGivenUp = d.hasGivenUp || d.quiet >= limit+redialChecks
	}

	if d.hasGivenUp {
		d.suspect = suspectChecks // keeps the checks running
		s.retired.Store(true)
		if s.waiting.Load() == 0 {
			s.close(ReasonDone, "", errSilent)
		}
	}

	if s.ended() {
		d.suspect = 0
	}

	d.isSuspect.Store(d.suspect > 0)
	if d.suspect == 0 {
		// A call that begins now either finds the detector disarmed, or is seen below.
		d.isArmed.Store(false)
		if s.ended() || s.waiting.Load() == 0 || d.isArmed.Swap(true) {
			return
		}
	}

	// One ping in each period is enough, because QUIC retransmits it.
	if d.quiet%limit == 1+int(minRTT/roundtrip.CheckInterval) {
		// Every release responds to a request with a zero timeout, and does not execute it.
		s.streams[0].out.trySend(appendRequest(nil, pingID, 0, nil))
	}
	d.timer.Reset(time.Duration(checks) * roundtrip.CheckInterval)
}

// pingID is the ID of no call.
const pingID = 0

// endRepeatable fails the calls that wait only until the server is silent.
func (s *session) endRepeatable() {
	s.detector.silences.Add(1)
	for _, l := range s.streams {
		for _, k := range *l.slots.Load() {
			id := k.state.Load()
			if id == callFree || id == callClaimed || !k.isRepeatable.Load() || !k.claim(id) {
				continue
			}
			k.err = errSilent
			k.inDoubt = true
			k.done <- struct{}{}
		}
	}
}
