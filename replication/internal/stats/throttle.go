package stats

import (
	"cmp"
	"math"
	"time"

	"kvd/replication/ring"
)

// Moving partitions shares disks, processors and the network with client requests. Each node has
// one rate for all that it sends and receives for moves, and tells every receiver how long to wait,
// so the slower end decides. Three rules set the rate, the later overriding the earlier:
//
//   - Latency. For one second in sixteen nothing moves, which measures the idle p99 of requests.
//     The rate follows the p99 of the other seconds towards the allowance: twice the idle p99 or
//     5 ms above it, whichever is more. A node that serves hardly any requests has no limit.
//   - Minimum. It applies to the bytes that are really transferred. Pauses, round trips and the
//     scans that compare replicas all cost throughput, so the node keeps account of its deficit
//     against the minimum and raises the rate until the deficit is made up.
//   - Maximum. It also applies to transferred bytes, with or without requests.

// Throttle limits the rate at which partitions move. The zero value has the default limits.
type Throttle struct {
	minRate, maxRate float64 // transferred bytes per second; 0: the default, no maximum

	rate    float64       // bytes per second, transferred or scanned, that latency allows; 0: any
	deficit float64       // bytes by which transfers lag behind the minimum
	free    time.Duration // when the bytes so far are paid for at the current limit
	maxFree time.Duration // when the transferred bytes are paid for at maxRate

	began       time.Duration // start of the current second
	second      int64         // its number since 1970
	isPaused    bool          // nothing may move in it
	moved       int           // bytes transferred or scanned in it
	transferred int           // bytes transferred in it
	isActive    bool          // something moved in the last second that was not a pause
	counts      RequestTimes  // at its start

	recentRequests float64                       // approximate number of recent requests
	quiet          [baselineSeconds]RequestTimes // latest seconds without moves
	next           int                           // index into quiet
	busy           RequestTimes                  // other seconds since the last rate change
}

const (
	paceSecond      = time.Second
	pauseEvery      = 16 // one of so many seconds is a pause
	baselineSeconds = 8  // seconds without moves that are remembered

	// The p99 of requests may be paceSlower times the idle p99, or paceSlack above it. The rate
	// aims at paceAim of that increase, because the measured p99 scatters around the aim.
	paceSlower = 2
	paceSlack  = 5 * time.Millisecond
	paceAim    = 0.8

	paceDown = 0.7  // largest decrease of the rate in one second
	paceUp   = 1.15 // largest increase: the compactions that a move causes come later
	// paceUsed: if less than this fraction of the rate is used, something else limits the move.
	// Pulls request little at a time, so slow pages leave much of the rate unused.
	paceUsed = 8

	// paceMargin keeps the average above the minimum although a deficit is made up afterwards.
	paceMargin = 1.15
	// A deficit raises the rate so as to be made up in paceCatchUp seconds, and is bounded by
	// paceDeficit seconds at the minimum.
	paceCatchUp = 2
	paceDeficit = 6
	// paceScan times the minimum is guaranteed to scans on top of the rate for transfers. They
	// neither send nor write, and a receiver may scan a partition twice after it has copied it.
	paceScan = 4

	// BurstDuration is the duration's worth of bytes that is requested at once.
	BurstDuration = 50 * time.Millisecond
	// paceCredit is the unused time that may be made up at the maximum rate.
	paceCredit = 4 * BurstDuration

	// minRequests are needed for a tail latency. A node with fewer recent requests is idle.
	minRequests = 20
	paceMemory  = 8 // seconds, approximately, that count as recent
	// The baseline is the latest baselineRequests requests, or three times as many if those were
	// faster: the latest may have been slow by chance, the earlier ones for a reason that has
	// ended.
	baselineRequests = 1000
)

// SetLimits sets the minimum and maximum transfer rates in bytes per second. Zero selects the
// default minimum, or no maximum.
func (p *Throttle) SetLimits(minRate, maxRate float64) { p.minRate, p.maxRate = minRate, maxRate }

// MaxRate returns the maximum that SetLimits has set.
func (p *Throttle) MaxRate() float64 { return p.maxRate }

// IgnoreEarlier excludes the requests in counts from the first second that Update evaluates.
func (p *Throttle) IgnoreEarlier(counts RequestTimes) { p.counts = counts }

// IsNewSecond reports whether the wall clock has left the current second, so that Update is due.
func (p *Throttle) IsNewSecond(wallMillis int64) bool { return wallMillis/1000 != p.second }

// SkipSecond replaces Update for a caller that has no latency histogram.
func (p *Throttle) SkipSecond(wallMillis int64) { p.second = wallMillis / 1000 }

// IsPaused reports whether the current second is a pause that measures the idle latency.
func (p *Throttle) IsPaused() bool { return p.isPaused }

// IsMoving reports whether data has moved in the current second, and that second is not a pause.
func (p *Throttle) IsMoving() bool { return p.moved > 0 && !p.isPaused }

// Update ends the current second and sets the rate for the next one. counts is the cumulative
// latency histogram of client requests.
func (p *Throttle) Update(now time.Duration, wallMillis int64, counts RequestTimes) {
	seconds := max(now-p.began, time.Millisecond).Seconds()
	moved := float64(p.moved) / seconds
	isQuiet := moved == 0 || p.isPaused
	requests := counts.Since(&p.counts)
	p.account(seconds)
	p.began, p.second, p.counts = now, wallMillis/1000, counts
	p.moved, p.transferred = 0, 0
	p.recentRequests = p.recentRequests*(paceMemory-1)/paceMemory + float64(requests.sum())
	// The cap makes a node count as idle about five seconds after its last request.
	p.recentRequests = min(p.recentRequests, 2*minRequests)
	if isQuiet {
		p.quiet[p.next] = requests
		p.next = (p.next + 1) % baselineSeconds
	} else {
		p.busy.add(&requests)
	}
	if p.recentRequests < minRequests {
		p.rate, p.deficit, p.isPaused, p.busy = 0, 0, false, RequestTimes{}
		return
	}
	lately, before := p.baseline(baselineRequests), p.baseline(3*baselineRequests)
	canCompare := lately.sum() >= minRequests
	if n := p.busy.sum(); !isQuiet && canCompare && n >= minRequests {
		part := max(0.01, 2/float64(n)) // at least two requests are slower than the quantile
		idle := min(lately.Slowest(part), before.Slowest(part))
		change := rateChange(idle, p.busy.Slowest(part))
		if change < 1 || moved > p.rate/paceUsed { // else it is not the rate that limits the move
			p.rate *= change
		}
		p.busy = RequestTimes{}
	}
	if p.rate = max(p.rate, p.minimum()); p.maxRate > 0 {
		p.rate = min(p.rate, paceScan*p.maxRate) // beyond that it has no effect
	}
	p.isPaused = p.shouldPause(canCompare)
}

// rateChange returns the factor for the rate, from the tail latencies in nanoseconds without and
// with moves.
func rateChange(idle, busy float64) float64 {
	aim := idle + paceAim*max((paceSlower-1)*idle, float64(paceSlack))
	return min(max(math.Sqrt(aim/busy), paceDown), paceUp)
}

func (p *Throttle) minimum() float64 { return cmp.Or(p.minRate, ring.DefaultMoveRateMin) }

// account updates the deficit at the end of a second. A pause counts only amid a move.
func (p *Throttle) account(seconds float64) {
	if p.isActive = p.moved > 0 || p.isPaused && p.isActive; !p.isActive {
		p.deficit = 0
		return
	}
	due := paceMargin * p.minimum() * seconds
	p.deficit = min(max(p.deficit+due-float64(p.transferred), 0), paceDeficit*p.minimum())
}

// shouldPause reports whether the next second is a pause. No pause is made that could not be made
// up.
func (p *Throttle) shouldPause(hasBaseline bool) bool {
	switch {
	case p.maxRate > 0 && p.maxRate < paceMargin*p.minimum():
		return false // the rate is fixed
	case p.deficit > (paceDeficit-paceMargin)*p.minimum():
		return false
	case !hasBaseline && p.deficit < p.minimum() && p.maxRate == 0:
		return true
	}
	// All nodes pause in the same second of the wall clock: one node's moves affect the others.
	return p.second%pauseEvery == 0
}

// baseline returns the latencies of the most recent seconds in which nothing moved. It adds seconds
// until the histogram has enough requests or there are no more.
func (p *Throttle) baseline(enough uint64) (t RequestTimes) {
	for i := 1; i <= baselineSeconds && t.sum() < enough; i++ {
		t.add(&p.quiet[(p.next+baselineSeconds-i)%baselineSeconds])
	}
	return t
}

// floor is the rate for transfers that achieves the minimum.
func (p *Throttle) floor() float64 { return paceMargin*p.minimum() + p.deficit/paceCatchUp }

// limit is the current rate for transfers, apart from the maximum; 0 if there is none.
func (p *Throttle) limit() float64 {
	if p.rate == 0 {
		return 0
	}
	return max(p.rate, p.floor())
}

// IsLimited reports whether any rate limit is in effect.
func (p *Throttle) IsLimited() bool { return p.rate > 0 || p.maxRate > 0 }

// ChargeTransfer accounts for bytes that were transferred.
func (p *Throttle) ChargeTransfer(now time.Duration, bytes int) {
	p.charge(now, bytes, p.floor())
	p.transferred += bytes
	if p.maxRate > 0 {
		p.maxFree = max(p.maxFree, now-paceCredit) + timeFor(bytes, p.maxRate)
	}
}

// ChargeScan accounts for bytes that were only read, to compare replicas.
func (p *Throttle) ChargeScan(now time.Duration, bytes int) {
	p.charge(now, bytes, p.floor()+paceScan*p.minimum())
}

func (p *Throttle) charge(now time.Duration, bytes int, guaranteed float64) {
	p.moved += bytes
	if p.rate > 0 {
		p.free = max(p.free, now) + timeFor(bytes, max(p.rate, guaranteed))
	}
}

func timeFor(bytes int, rate float64) time.Duration {
	return time.Duration(float64(bytes) / rate * float64(time.Second))
}

// Delay returns how long the caller must wait before it requests more data.
func (p *Throttle) Delay(now time.Duration) time.Duration {
	free := now
	if p.rate > 0 {
		free = max(free, p.free)
	}
	if p.maxRate > 0 {
		free = max(free, p.maxFree)
	}
	if p.isPaused {
		free = max(free, p.began+paceSecond)
	}
	return free - now
}

// LimitBurst reduces bytes to the amount that may be requested at once.
func (p *Throttle) LimitBurst(bytes int) int {
	for _, rate := range [...]float64{p.limit(), p.maxRate} {
		if rate > 0 {
			bytes = int(min(float64(bytes), rate*BurstDuration.Seconds()))
		}
	}
	return bytes
}
