package abandon

import (
	"testing"
	"time"
)

// The model is a client that has queued a pipeline or sends at a steady rate, behind a link that begins with a slow
// start. Sizes are in bytes, and rates in bytes per second.
func TestSteadyInputIsNotABacklog(t *testing.T) {
	const window, initialFlight, ms = 128e3, 14e3, time.Millisecond
	for _, x := range []struct {
		name                 string
		pause, roundTrip     time.Duration
		link, pipeline, rate float64
		maxRounds            int // for a steady client; a pipeline must arrive completely
	}{
		{"steady client", 350 * ms, ms, 125e6, 0, 500e3, 2},
		{"steady client within the window", 350 * ms, ms, 125e6, 0, 200e3, 2},
		{"fast client", 350 * ms, ms, 125e6, 0, 10e6, 2},
		{"long pause", 5000 * ms, ms, 125e6, 0, 500e3, 2},
		{"steady client on a slow link", 350 * ms, 80 * ms, 1.25e6, 0, 500e3, 6},
		{"saturated link", 350 * ms, ms, 1.25e6, 0, 1.25e6, maxRounds},
		{"pipeline", 350 * ms, ms, 125e6, 4e6, 0, 0},
		{"pipeline on a slow link", 1500 * ms, ms, 1.25e6, 2e6, 0, 0},
		{"pipeline on a slow link after a short pause", 300 * ms, ms, 1.25e6, 2e6, 0, 0},
		{"distant pipeline", 350 * ms, 80 * ms, 125e6, 4e6, 0, 0},
	} {
		round, elapsed := (x.roundTrip + roundMargin).Seconds(), x.pause.Seconds()
		received, flight := min(x.pipeline+x.rate*elapsed, window), initialFlight
		rounds, previous := 1, 0.0
		for ; rounds < maxRounds; rounds++ {
			allowed := 0.0
			for range 1 + roundMargin/x.roundTrip {
				allowed, flight = allowed+flight, 2*flight
			}
			elapsed += round
			last := min(allowed, x.link*round, x.pipeline+x.rate*elapsed-received)
			received += last
			if hasCaughtUp(uint64(last), uint64(previous), uint64(received*round/elapsed)) {
				break
			}
			previous = last
		}
		if received < x.pipeline || x.rate > 0 && rounds > x.maxRounds {
			t.Errorf("%s: the wait ended after %d rounds and %.0f bytes", x.name, rounds, received)
		}
	}
}
