package background

import (
	"math"
	"time"

	"kvd/replication/stats"
)

// The controller is a feedback loop that decides how much CPU time background work may take. Once
// per interval it compares the p99 latency of requests beside background work with the baseline,
// which is their p99 in quiet intervals. An interval is quiet if hardly any background work ran,
// and the controller pauses the work regularly to obtain such intervals. It lowers the total CPU
// share if the latency has risen too far, and raises it otherwise. It then divides that share among
// the classes, some of which have a guaranteed minimum.
//
// Partition transfers also have a minimum rate in bytes per second. The bytes by which they lag
// behind it are the deficit, and their guaranteed share grows until they have made it up.

// Class is a kind of background work. Each class has its own queue and its own CPU share, so that a
// backlog in one does not delay the others.
type Class int

const (
	Transfer   Class = iota // streaming of partitions, which has a guaranteed minimum rate
	Repair                  // anti-entropy and the cleanup after a move
	Handoff                 // hinted handoff, whose small jobs must not wait for partition scans
	Reclaim                 // expiry and tombstone garbage collection, which are not urgent
	Overdue                 // expiry that has fallen behind, and would let the disk fill up
	Compaction              // of the engine, on its own goroutines; see YieldCompaction
	Bulk                    // backups, and requested scrubs and compactions; see YieldBulk
	Scan                    // pages of long scans; see YieldPage
	classes
)

// Shares are measured in processors: 0.5 is half of the time of one processor. The engine adds the
// disk time of its work.
const (
	minShare     = 0.1  // of all classes together, whatever the latency
	initialShare = 0.4  // when work begins after a quiet period; see jobEndsAfter
	maxFraction  = 0.75 // of the processors, while there are requests
	reclaimShare = 0.2  // upper bound for Reclaim
	repairShare  = 0.1  // lower bound for Repair, and for Handoff
	overdueShare = 0.5  // lower bound for Overdue
	bulkShare    = 0.1  // times max(processors, 2): lower bound for Bulk, and for Scan
	quietShare   = 0.02 // less work than this is assumed not to affect requests
)

const (
	// interval is the time between decisions. Intervals are aligned to the wall clock, so that all
	// nodes pause together: the work of one node also slows down the requests of the others.
	interval = 500 * time.Millisecond
	// pauseEvery is the number of intervals per pause. A pause measures the baseline, which is the
	// latency of requests without background work.
	pauseEvery = 16
	// jobEndsAfter is the number of consecutive quiet intervals after which the share is reset.
	jobEndsAfter = 4

	// The p99 of requests may be allowedFactor times the baseline, or allowedSlack above it. The
	// controller aims at aimFraction of that increase, because the p99 scatters, and because a node
	// cannot measure how long a request waited in the socket.
	allowedFactor = 2
	allowedSlack  = 5 * time.Millisecond
	aimFraction   = 0.6

	// One decision multiplies the share by a factor between maxDecrease and maxIncrease.
	maxDecrease = 0.7
	maxIncrease = 1.2 // smaller, because the compactions that work causes come later
	// bulkIncrease replaces maxIncrease while Bulk or Scan is active and Transfer is not. Such work
	// can use up the I/O quota of a disk volume. Latency gives no warning of that, and exceeding
	// the quota by 5% already stalls the volume for 5 ms in every 100 ms.
	bulkIncrease = 1.05

	minRequests      = 20  // needed for a baseline
	decisionRequests = 150 // needed to adjust the share; fewer say too little about the p99
	// The baseline is taken from the latest baselineRequests requests in quiet intervals, or from
	// three times as many if those were faster: the latest may have been slow by chance, the
	// earlier ones for a reason that has ended.
	baselineRequests  = 500
	baselineIntervals = 16

	// A node is idle while it serves fewer than idleRate requests per second. The estimate of the
	// rate is capped, so that a node is idle about two seconds after its last request.
	idleRate       = 3
	maxRequestRate = 8 * idleRate
	rateMemory     = time.Second // the time constant of the moving average

	// A deficit is made up only after it has arisen. Transfers therefore aim at rateMargin times
	// the minimum rate, which keeps their average above the minimum. Their share is chosen to make
	// up a deficit in catchUpSeconds. The deficit is capped at the bytes of maxDeficitSeconds at
	// the minimum rate.
	rateMargin        = 1.15
	catchUpSeconds    = 2
	maxDeficitSeconds = 6
	// scanFactor is how many scanned bytes are worth one transferred byte. A stream between nearly
	// equal replicas transfers almost nothing, which must not entitle it to all processors.
	scanFactor = 4
)

// sample is what happened on a node since the previous decision.
type sample struct {
	elapsed    time.Duration
	number     int64 // of the interval that begins, counted from 1970
	processors int
	requests   stats.RequestTimes
	worked     [classes]time.Duration
	transfers  stats.Transfers // the bytes are those of this sample only
}

// limits is a decision. The zero value does not limit the work.
type limits struct {
	isPaused   bool
	share      [classes]float64 // 0 on an idle node
	guaranteed [classes]float64 // the part of share that also holds when the CPU is saturated
}

// controller is the state from which limits are derived. The zero value is that of an idle node.
type controller struct {
	requestRate float64 // per second
	share       float64 // what the latency of requests allows for all classes together
	isPaused    bool
	quietFor    int           // consecutive quiet intervals
	isActive    [classes]bool // in the last interval that was not a pause
	deficit     float64       // bytes by which transfers lag behind the minimum rate
	cost        float64       // CPU seconds per transferred byte

	quiet [baselineIntervals]stats.RequestTimes // of the quiet intervals, latest first
	busy  stats.RequestTimes                    // beside work, since the last adjustment
}

// next returns the state after a sample and the limits for the following interval. It is a pure
// function.
func (c controller) next(s *sample) (controller, limits) {
	// Measure the background work, and the rate of requests as a moving average.
	seconds := max(s.elapsed, time.Millisecond).Seconds()
	used := 0.0
	for class, worked := range s.worked {
		used += worked.Seconds() / seconds
		if !c.isPaused {
			c.isActive[class] = worked.Seconds()/seconds >= quietShare/float64(classes)
		}
	}
	kept := math.Exp(-seconds / rateMemory.Seconds())
	rate := float64(count(&s.requests)) / seconds
	c.requestRate = min(kept*c.requestRate+(1-kept)*rate, maxRequestRate)
	c.trackTransfers(s, seconds)

	// Add the latencies to the baseline, or to those that are compared with it.
	isQuiet := c.isPaused || used < quietShare
	if isQuiet {
		copy(c.quiet[1:], c.quiet[:])
		c.quiet[0] = s.requests
		c.quietFor++
	} else {
		add(&c.busy, &s.requests)
		c.quietFor = 0
	}

	// The node was idle, or the work has ended. The next work begins with the initial share.
	if c.share == 0 || c.quietFor >= jobEndsAfter {
		c.share = initialShare
		c.busy = stats.RequestTimes{}
	}

	// An idle node has no requests to protect, so its work is not limited.
	if c.requestRate < idleRate {
		c.share = 0
		c.deficit = 0
		c.isPaused = false
		return c, limits{}
	}

	hasBaseline := c.followLatency(used)
	maxShare := maxFraction * float64(s.processors)
	c.share = min(max(c.share, minShare), maxShare)

	// A pause is omitted if the transfers could not make up for it: the deficit must have room
	// below its cap for the bytes that are due in one second.
	isBaselineDue := !hasBaseline || s.number%pauseEvery == 0
	canAffordPause := c.deficit <= (maxDeficitSeconds-rateMargin)*s.transfers.MinRate
	c.isPaused = !isQuiet && isBaselineDue && canAffordPause
	return c, c.divide(s.transfers.MinRate, maxShare)
}

// trackTransfers updates the deficit against the minimum rate, and the cost of a byte.
func (c *controller) trackTransfers(s *sample, seconds float64) {
	bytes := max(float64(s.transfers.Bytes), float64(s.transfers.Scanned)/scanFactor)
	if bytes == 0 && !c.isActive[Transfer] {
		c.deficit = 0
		c.cost = 0
		return
	}
	due := rateMargin * s.transfers.MinRate * min(seconds, 2*interval.Seconds())
	c.deficit = min(max(c.deficit+due-bytes, 0), maxDeficitSeconds*s.transfers.MinRate)
	if bytes > 0 && !c.isPaused {
		c.cost = s.worked[Transfer].Seconds() / bytes
	}
}

// followLatency adjusts the share once enough requests have run beside background work. used is the
// share that the work took. It reports whether the baseline is known.
func (c *controller) followLatency(used float64) (hasBaseline bool) {
	latest := c.baseline(baselineRequests)
	longer := c.baseline(3 * baselineRequests)
	if count(&latest) < minRequests {
		return false
	}

	n := count(&c.busy)
	isBulk := (c.isActive[Bulk] || c.isActive[Scan]) && !c.isActive[Transfer]
	if n < decisionRequests || c.quietFor > 0 {
		// A few requests say little about the p99, but work may speed up while none is too slow.
		if isBulk && shareChange(latest.Slowest(0.01), c.busy.Slowest(0)) > 1 {
			c.share = min(c.share*bulkIncrease, max(c.share, 2*used))
		}
		return true
	}

	tail := max(0.01, 2/float64(n)) // at least two requests are slower than the quantile
	change := shareChange(min(latest.Slowest(tail), longer.Slowest(tail)), c.busy.Slowest(tail))
	if isBulk {
		change = min(change, bulkIncrease)
	}

	// The share grows to at most twice what the work has used. A share far above that would take
	// many decisions to shrink to where it has any effect.
	c.share = min(c.share*change, max(c.share, 2*used))
	c.busy = stats.RequestTimes{}
	return true
}

// shareChange returns the factor for the share, from the tail latencies in nanoseconds without and
// with background work.
func shareChange(baseline, busy float64) float64 {
	aim := baseline + aimFraction*max((allowedFactor-1)*baseline, float64(allowedSlack))
	return min(max(math.Sqrt(aim/busy), maxDecrease), maxIncrease)
}

// baseline returns the combined latencies of the latest quiet intervals. It adds intervals until it
// has the number of requests given by the argument, or until none is left.
func (c *controller) baseline(enough uint64) (t stats.RequestTimes) {
	for i := 0; i < len(c.quiet) && count(&t) < enough; i++ {
		add(&t, &c.quiet[i])
	}
	return t
}

// divide splits the share equally among the active classes, and applies the bounds of each class.
// An inactive class gets what it would have if it were active.
func (c *controller) divide(minRate, maxShare float64) limits {
	l := limits{isPaused: c.isPaused}
	for class := range classes {
		sharers := 1.0
		for other := range classes {
			if other != class && c.isActive[other] {
				sharers++
			}
		}
		l.share[class] = c.share / sharers
		l.guaranteed[class] = minShare / sharers
	}

	l.share[Reclaim] = min(l.share[Reclaim], reclaimShare)
	l.guaranteed[Repair] = repairShare
	l.guaranteed[Handoff] = repairShare
	l.guaranteed[Overdue] = overdueShare
	processors := maxShare / maxFraction
	l.guaranteed[Bulk] = bulkShare * max(processors, 2)
	l.guaranteed[Scan] = l.guaranteed[Bulk]

	// Transfers are guaranteed the CPU time for their minimum rate and for making up the deficit.
	needed := c.cost * (rateMargin*minRate + c.deficit/catchUpSeconds)
	l.guaranteed[Transfer] = max(l.guaranteed[Transfer], min(needed, processors))

	for class := range classes {
		l.share[class] = max(l.share[class], l.guaranteed[class])
	}
	return l
}

// count returns the number of requests in a histogram.
func count(t *stats.RequestTimes) (n uint64) {
	for _, requests := range t {
		n += requests
	}
	return n
}

func add(to, t *stats.RequestTimes) {
	for i := range to {
		to[i] += t[i]
	}
}
