package replication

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

// pace limits the rate of moves. The zero value has the default limits.
type pace struct {
	minRate, maxRate float64 // transferred bytes per second; 0: the default, no maximum

	rate    float64       // bytes per second, transferred or scanned, that latency allows; 0: any
	deficit float64       // bytes by which transfers lag behind the minimum
	free    time.Duration // when the bytes so far are paid for at the current limit
	maxFree time.Duration // when the transferred bytes are paid for at maxRate

	began       time.Duration // start of the current second
	second      int64         // its number since 1970
	rests       bool          // nothing moves in it
	moved       int           // bytes transferred or scanned in it
	transferred int           // bytes transferred in it
	isActive    bool          // something moved in the last second that was not a pause
	counts      RequestTimes  // at its start

	asked float64                 // approximate number of recent requests
	quiet [paceQuiet]RequestTimes // of the last seconds in which nothing moved
	next  int                     // index into quiet
	busy  RequestTimes            // of the other seconds, since the rate was last changed
}

// RequestTimes is a latency histogram of requests. It subdivides the buckets of [BucketBound].
type RequestTimes [DurationBuckets * bucketParts]uint64

const (
	paceSecond = time.Second
	paceRests  = 16 // one of so many seconds is a pause
	paceQuiet  = 8  // seconds without moves that are remembered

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

	// paceBurst is the duration's worth of bytes that is requested at once.
	paceBurst = 50 * time.Millisecond
	// paceCredit is the unused time that may be made up at the maximum rate.
	paceCredit = 4 * paceBurst
	paceWait   = 10_000 // ms that a receiver waits for a sender, at most

	// paceRequests are needed for a tail latency. A node with fewer recent requests is idle.
	paceRequests = 20
	paceMemory   = 8 // seconds, approximately, that count as recent
	// The baseline is the latest paceEnough requests, or three times as many if those were faster:
	// the latest may have been slow by chance, the earlier ones for a reason that has ended.
	paceEnough = 1000
)

// tickPace evaluates each second when it is over.
func (c *Core) tickPace() {
	if c.now.WallMillis/1000 == c.pace.second {
		return
	}
	if c.level() >= ring.ClusterSettings {
		low, high := c.topology.Settings.MoveRates()
		c.pace.minRate, c.pace.maxRate = float64(low), float64(high)
	}
	if c.cfg.Requests == nil {
		c.pace.second = c.now.WallMillis / 1000
		return
	}
	c.pace.look(c.now, c.cfg.Requests())
}

// look ends a second and decides on the next one.
func (p *pace) look(now Instant, counts RequestTimes) {
	seconds := max(now.Since-p.began, time.Millisecond).Seconds()
	moved := float64(p.moved) / seconds
	isQuiet := moved == 0 || p.rests
	requests := counts.Since(&p.counts)
	p.account(seconds)
	p.began, p.second, p.counts = now.Since, now.WallMillis/1000, counts
	p.moved, p.transferred = 0, 0
	p.asked = p.asked*(paceMemory-1)/paceMemory + float64(requests.sum())
	p.asked = min(p.asked, 2*paceRequests) // forgotten in five seconds when they end
	if isQuiet {
		p.quiet[p.next] = requests
		p.next = (p.next + 1) % paceQuiet
	} else {
		p.busy.add(&requests)
	}
	if p.asked < paceRequests {
		p.rate, p.deficit, p.rests, p.busy = 0, 0, false, RequestTimes{}
		return
	}
	lately, before := p.atRest(paceEnough), p.atRest(3*paceEnough)
	canCompare := lately.sum() >= paceRequests
	if n := p.busy.sum(); !isQuiet && canCompare && n >= paceRequests {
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
	p.rests = p.mayRest(canCompare)
}

// rateChange returns the factor for the rate, from the tail latencies in nanoseconds without and
// with moves.
func rateChange(idle, busy float64) float64 {
	aim := idle + paceAim*max((paceSlower-1)*idle, float64(paceSlack))
	return min(max(math.Sqrt(aim/busy), paceDown), paceUp)
}

func (p *pace) minimum() float64 { return cmp.Or(p.minRate, ring.DefaultMoveRateMin) }

// account updates the deficit at the end of a second. A pause counts only amid a move.
func (p *pace) account(seconds float64) {
	if p.isActive = p.moved > 0 || p.rests && p.isActive; !p.isActive {
		p.deficit = 0
		return
	}
	due := paceMargin * p.minimum() * seconds
	p.deficit = min(max(p.deficit+due-float64(p.transferred), 0), paceDeficit*p.minimum())
}

// mayRest reports whether the next second is a pause. No pause is made that could not be made up.
func (p *pace) mayRest(hasBaseline bool) bool {
	switch {
	case p.maxRate > 0 && p.maxRate < paceMargin*p.minimum():
		return false // the rate is fixed
	case p.deficit > (paceDeficit-paceMargin)*p.minimum():
		return false
	case !hasBaseline && p.deficit < p.minimum() && p.maxRate == 0:
		return true
	}
	// All nodes pause in the same second of the wall clock: one node's moves affect the others.
	return p.second%paceRests == 0
}

// atRest returns the latest requests beside which nothing moved, at least so many if there are.
func (p *pace) atRest(enough uint64) (t RequestTimes) {
	for i := 1; i <= paceQuiet && t.sum() < enough; i++ {
		t.add(&p.quiet[(p.next+paceQuiet-i)%paceQuiet])
	}
	return t
}

func (t *RequestTimes) add(o *RequestTimes) {
	for i := range t {
		t[i] += o[i]
	}
}

// Since returns the difference between t and an earlier histogram.
func (t RequestTimes) Since(earlier *RequestTimes) RequestTimes {
	for i := range t {
		t[i] -= earlier[i]
	}
	return t
}

func (t *RequestTimes) sum() (n uint64) {
	for i := range t {
		n += t[i]
	}
	return n
}

// Slowest returns the latency, in nanoseconds, that the given fraction of requests exceeded: 0.01
// gives p99. It interpolates linearly within a bucket.
func (t *RequestTimes) Slowest(part float64) float64 {
	left := part * float64(t.sum())
	for i := len(t) - 1; i >= 0; i-- {
		here := float64(t[i])
		if here > left {
			bucket, part := i/bucketParts, i%bucketParts
			bound := float64(time.Microsecond) * math.Exp2(float64(bucket-1)) // the lower one
			return bound * (1 + (float64(part+1)-left/here)/bucketParts)
		}
		left -= here
	}
	return 0
}

// floor is the rate for transfers that achieves the minimum.
func (p *pace) floor() float64 { return paceMargin*p.minimum() + p.deficit/paceCatchUp }

// limit is the current rate for transfers, apart from the maximum; 0 if there is none.
func (p *pace) limit() float64 {
	if p.rate == 0 {
		return 0
	}
	return max(p.rate, p.floor())
}

func (p *pace) isLimited() bool { return p.rate > 0 || p.maxRate > 0 }

// pays accounts for bytes that were transferred.
func (p *pace) pays(now time.Duration, bytes int) {
	p.charge(now, bytes, p.floor())
	p.transferred += bytes
	if p.maxRate > 0 {
		p.maxFree = max(p.maxFree, now-paceCredit) + timeFor(bytes, p.maxRate)
	}
}

// scans accounts for bytes that were only read, to compare replicas.
func (p *pace) scans(now time.Duration, bytes int) {
	p.charge(now, bytes, p.floor()+paceScan*p.minimum())
}

func (p *pace) charge(now time.Duration, bytes int, guaranteed float64) {
	p.moved += bytes
	if p.rate > 0 {
		p.free = max(p.free, now) + timeFor(bytes, max(p.rate, guaranteed))
	}
}

func timeFor(bytes int, rate float64) time.Duration {
	return time.Duration(float64(bytes) / rate * float64(time.Second))
}

// wait is how long nothing more may be requested.
func (p *pace) wait(now time.Duration) time.Duration {
	free := now
	if p.rate > 0 {
		free = max(free, p.free)
	}
	if p.maxRate > 0 {
		free = max(free, p.maxFree)
	}
	if p.rests {
		free = max(free, p.began+paceSecond)
	}
	return free - now
}

// most bounds what may be requested at once.
func (p *pace) most(bytes int) int {
	for _, rate := range [...]float64{p.limit(), p.maxRate} {
		if rate > 0 {
			bytes = int(min(float64(bytes), rate*paceBurst.Seconds()))
		}
	}
	return bytes
}
