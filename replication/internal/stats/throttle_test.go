package stats

import (
	"math/rand/v2"
	"testing"
	"time"
)

// startMillis is the wall clock at which a served node starts.
const startMillis = int64(1_700_000_000_000)

// served models a node that serves clients while partitions move at the rate that its Throttle
// allows. Request latency grows with that rate.
type served struct {
	pace     Throttle
	rng      *rand.Rand
	now      time.Duration
	counts   RequestTimes
	requests int     // per second
	hurts    float64 // move rate, in bytes per second, that doubles the latency
	moves    bool
	noise    float64 // maximum factor by which other programs increase the latency
	unused   float64 // fraction of the allowed rate that is unused because pages are slow
}

// second simulates one second and returns the number of bytes moved.
func (s *served) second() float64 {
	moved := 0.0
	if s.moves && s.pace.Delay(s.now) == 0 {
		if moved = s.pace.limit(); moved == 0 {
			moved = 200 << 20
		}
		if s.pace.maxRate > 0 {
			moved = min(moved, s.pace.maxRate)
		}
		moved *= 1 - s.unused
		s.pace.ChargeTransfer(s.now, int(moved))
	}
	for range s.requests {
		took := time.Duration(float64(200*time.Microsecond) * (0.8 + 0.4*s.rng.Float64()) *
			(1 + moved/s.hurts) * max(1, s.noise*s.rng.Float64()))
		if s.rng.IntN(50) == 0 {
			took *= 40 // a disk read
		}
		s.counts[IndexOf(took)]++
	}
	s.now += time.Second
	s.pace.maxFree = 0
	s.pace.Update(s.now, startMillis+s.now.Milliseconds(), s.counts)
	s.pace.free = 0 // each second's transfer is charged within that second
	return moved
}

// The rate is low if moves slow down requests, and unlimited on an idle node.
func TestThrottleFollowsRequestLatency(t *testing.T) {
	for _, c := range []struct {
		name        string
		requests    int
		hurts       float64
		unused      float64
		least, most float64 // bounds of the final rate, in bytes per second
	}{
		{"idle", 1, 1 << 20, 0, 200 << 20, 200 << 20},
		{"latency rises at once", 2000, 1 << 20, 0, 10e6, 13e6},
		{"latency rises at once, and pages are slow", 2000, 1 << 20, 0.6, 10e6, 13e6},
		{"few requests, latency rises at once", 10, 1 << 20, 0, 10e6, 20e6},
		{"latency rises at a low rate", 2000, 20 << 20, 0, 12 << 20, 20 << 20},
		{"latency rises at a high rate", 2000, 200 << 20, 0, 100 << 20, 200 << 20},
		{"pages are slow", 2000, 200 << 20, 0.8, 100 << 20, 200 << 20},
	} {
		s := &served{rng: rand.New(rand.NewPCG(1, 1)), requests: c.requests, hurts: c.hurts,
			unused: c.unused}
		for range 20 {
			s.second()
		}
		s.moves = true
		sum, seconds, rests := 0.0, 0, 0
		for i := range 600 {
			moved := s.second()
			if i < 100 {
				continue
			}
			if sum += moved; moved == 0 {
				rests++
			}
			seconds++
		}
		rate := sum / float64(seconds)
		if rate < c.least || rate > c.most {
			t.Errorf("%s: %.1f MB a second move", c.name, rate/1e6)
		}
		if rested := rests > 0; rested != (c.requests > 1) || rests > seconds/10 {
			t.Errorf("%s: nothing moved in %d of %d seconds", c.name, rests, seconds)
		}
		s.requests, s.unused = 0, 0
		for range 20 {
			s.second()
		}
		if moved := s.second(); moved < 200<<20 {
			t.Errorf("%s: %.1f MB a second after the requests have stopped", c.name, moved/1e6)
		}
	}
}

// When load from other programs ends, the inflated baseline must not let moves slow down requests.
func TestThrottleRecoversAfterNoise(t *testing.T) {
	for _, requests := range []int{500, 5000} {
		s := &served{rng: rand.New(rand.NewPCG(1, 1)), requests: requests, hurts: 20 << 20}
		s.moves, s.noise = true, 8
		for range 200 {
			s.second()
		}
		s.noise = 1
		for range pauseEvery {
			s.second()
		}
		const seconds = 4 * pauseEvery
		sum := 0.0
		for range seconds {
			sum += s.second()
		}
		if rate := sum / seconds; rate > 25<<20 {
			t.Errorf("%d requests a second: %.1f MB a second move", requests, rate/1e6)
		}
	}
}

func TestLatencyAllowance(t *testing.T) {
	const ms = float64(time.Millisecond)
	for _, c := range []struct {
		idle, busy float64
		mayRise    bool
	}{
		{0.2 * ms, 4 * ms, true}, {0.2 * ms, 5.2 * ms, false}, // 5 ms above the idle p99
		{20 * ms, 35 * ms, true}, {20 * ms, 40 * ms, false}, // twice the idle p99
	} {
		if change := rateChange(c.idle, c.busy); (change > 1) != c.mayRise {
			t.Errorf("p99 of %.1f ms, idle %.1f ms: the rate changes by %.2f", c.busy/ms, c.idle/ms, change)
		}
	}
}
