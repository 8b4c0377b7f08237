package background

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/replication/stats"
)

const (
	ms = time.Millisecond
	mb = 1e6
)

// model is a node whose requests slow down in proportion to the share that background work uses.
type model struct {
	processors int
	requests   int           // per interval
	idle       time.Duration // approximate p99 without background work
	harm       time.Duration // increase of the p99 per processor of background work
	cost       time.Duration // CPU time per transferred megabyte
	minRate    float64
	demand     [classes]float64 // the share that each class would use without limits
	onlyScans  bool             // the transfers find nothing to send

	rng        *rand.Rand
	controller controller
	limits     limits
	number     int64
}

// outcome summarizes some intervals of a model.
type outcome struct {
	rate   float64 // transferred bytes per second
	used   [classes]float64
	p99    time.Duration
	pauses int
}

// newModel returns a node on two processors that has served requests for a while.
func newModel(seed uint64, change func(*model)) *model {
	m := &model{processors: 2, requests: 200, idle: ms, cost: 15 * ms, minRate: 10 * mb,
		rng: rand.New(rand.NewPCG(seed, 1)), number: int64(seed)}
	change(m)
	demand := m.demand
	m.demand = [classes]float64{}
	m.run(10)
	m.demand = demand
	return m
}

func (m *model) run(intervals int) (o outcome) {
	took := []time.Duration{0}
	for range intervals {
		m.number++
		s := sample{elapsed: interval, number: m.number, processors: m.processors}
		total := 0.0
		for class, used := range m.demand {
			if m.limits.isPaused {
				used = 0
			} else if share := m.limits.share[class]; share > 0 {
				used = min(used, share)
			}
			s.worked[class] = time.Duration(used * float64(interval))
			o.used[class] += used / float64(intervals)
			total += used
		}
		s.transfers = stats.Transfers{MinRate: m.minRate, Bytes: int64(mb * s.worked[Transfer] / m.cost)}
		if m.onlyScans {
			s.transfers.Scanned, s.transfers.Bytes = s.transfers.Bytes, 0
		}
		o.rate += float64(s.transfers.Bytes) / interval.Seconds() / float64(intervals)
		var counters stats.Counters
		for range m.requests { // the p99 of an exponential distribution is 4.6 times its mean
			d := time.Duration((float64(m.idle) + total*float64(m.harm)) * m.rng.ExpFloat64() / 4.6)
			counters.Record(d, true)
			took = append(took, d)
		}
		counters.AddTo(&s.requests)
		if m.limits.isPaused {
			o.pauses++
		}
		m.controller, m.limits = m.controller.next(&s)
	}
	slices.Sort(took)
	o.p99 = took[len(took)*99/100]
	return o
}

func (m *model) allowance() time.Duration { return max(2*m.idle, m.idle+5*ms) }

// A transfer takes what the latency allowance leaves, from its first seconds on.
func TestTransfersStayWithinTheAllowance(t *testing.T) {
	for _, c := range []struct {
		name                 string
		processors, requests int
		idle, harm           time.Duration
		minimum              float64 // bytes per second
	}{
		{"harmless", 2, 200, ms, 0, 80 * mb},
		{"harmful", 2, 200, ms, 8 * ms, 20 * mb},
		{"few requests", 2, 10, ms, 6 * ms, 20 * mb},
		{"slow requests", 2, 200, 30 * ms, 40 * ms, 20 * mb},
		{"one processor", 1, 200, ms, ms, 40 * mb},
		{"many processors", 64, 200, ms, ms / 2, 180 * mb},
	} {
		for seed := range uint64(3) {
			m := newModel(seed, func(m *model) {
				m.processors, m.requests, m.idle, m.harm = c.processors, c.requests, c.idle, c.harm
				m.demand[Transfer] = 4
			})
			o := m.run(120)
			if o.rate < c.minimum || o.p99 > m.allowance() || o.pauses > 120/pauseEvery+1 ||
				o.used[Transfer] > maxFraction*float64(c.processors) {
				t.Errorf("%s, seed %d: %+v", c.name, seed, o)
			}
		}
	}
}

// The minimum rate holds, pauses included, however much a transfer slows down requests. It is not
// exceeded by much.
func TestTransfersAchieveTheMinimumRate(t *testing.T) {
	for _, cost := range []time.Duration{15 * ms, 65 * ms, 150 * ms} {
		for _, others := range []float64{0, 1} {
			m := newModel(1, func(m *model) {
				m.harm, m.cost = time.Second, cost
				m.demand = [classes]float64{Transfer: 4, Repair: others, Reclaim: others}
			})
			o := m.run(120)
			if o.rate < m.minRate || o.rate > 1.3*m.minRate || o.used[Repair] < 0.9*repairShare*others {
				t.Errorf("%v per MB, other demand %v: %+v", cost, others, o)
			}
		}
	}
}

// A stream between equal replicas can never achieve the minimum rate.
func TestScansDoNotClaimAllProcessors(t *testing.T) {
	m := newModel(1, func(m *model) {
		m.harm, m.cost, m.onlyScans, m.demand[Transfer] = time.Second, 3*ms, true, 4
	})
	if o := m.run(60); o.used[Transfer] > 0.2 {
		t.Errorf("%+v", o)
	}
}

func TestIdleNodeHasNoLimits(t *testing.T) {
	m := newModel(1, func(m *model) { m.harm, m.demand = time.Second, [classes]float64{2, 2, 1, 1} })
	m.run(20)
	m.requests = 1
	if m.run(8); m.limits != (limits{}) {
		t.Errorf("limits four seconds after the load has ended: %+v", m.limits)
	}
	m.requests = 200
	if m.run(1); m.limits.share[Repair] == 0 {
		t.Error("no limits after the load has returned")
	}
}

func TestExpiryYieldsUntilItIsOverdue(t *testing.T) {
	m := newModel(1, func(m *model) { m.demand[Reclaim] = 1 })
	if o := m.run(40); o.used[Reclaim] > reclaimShare || o.used[Reclaim] < 0.9*reclaimShare {
		t.Errorf("harmless expiry: %+v", o)
	}
	m.harm, m.demand = time.Second, [classes]float64{Overdue: 1}
	if o := m.run(40); o.used[Overdue] < 0.9*overdueShare {
		t.Errorf("overdue expiry: %+v", o)
	}
}

// During a long transfer, the baseline follows changes of latency that have other causes.
func TestBaselineFollowsOtherLoad(t *testing.T) {
	m := newModel(1, func(m *model) { m.idle, m.harm, m.demand[Transfer] = 40*ms, 8*ms, 4 })
	m.run(40)
	m.idle = ms
	m.run(5 * pauseEvery)
	if o := m.run(60); o.p99 > m.allowance() {
		t.Errorf("after other load has ended: %+v", o)
	}
	m.idle = 40 * ms
	m.run(12 * pauseEvery)
	if o := m.run(60); o.rate < 50*mb {
		t.Errorf("after other load has begun: %+v", o)
	}
}
