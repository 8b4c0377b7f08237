package executor

import (
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/abandon"
	"kvd/lsm/procs"
)

const (
	// A node is busy with pipelinesPerCore pipelines in flight. Beyond busyRoundTrip, it takes
	// more in proportion, because a step uses no CPU time while it waits for a distant peer.
	pipelinesPerCore = 4
	busyRoundTrip    = 4 * time.Millisecond
	// busyTime bridges the moments in which many steps have ended together.
	busyTime = 500 * time.Millisecond
	// slowStepsTime is how long one slow step makes the node expect more.
	slowStepsTime = 10 * time.Second
)

// pipelineLoad tells whether so many ordered pipelines are in flight that their separate steps use
// the node better than transactions would. Clients without pipelines do not count: however many
// they are, a few transactions cost them little. It also tells whether steps are so slow that their
// clients may time out.
type pipelineLoad struct {
	roundTrip func() time.Duration // to the peers
	cores     int
	created   time.Time

	steps     atomic.Int32
	busyUntil atomic.Int64 // as a time since created
	slowUntil atomic.Int64 // likewise
}

func newPipelineLoad(roundTrip func() time.Duration) *pipelineLoad {
	return &pipelineLoad{roundTrip: roundTrip, cores: procs.All(), created: time.Now()}
}

// beginStep counts a step of a pipeline that is long enough for a transaction, until endStep.
func (l *pipelineLoad) beginStep() {
	steps := int(l.steps.Add(1))
	if steps <= busySteps(l.cores, 0) {
		return
	}
	now := time.Since(l.created)
	isKnown := time.Duration(l.busyUntil.Load())-now > busyTime/2
	if !isKnown && steps > busySteps(l.cores, l.roundTrip()) {
		l.busyUntil.Store(int64(now + busyTime))
	}
}

func (l *pipelineLoad) endStep() { l.steps.Add(-1) }

func (l *pipelineLoad) isBusy() bool { return int64(time.Since(l.created)) < l.busyUntil.Load() }

func busySteps(cores int, roundTrip time.Duration) int {
	steps := pipelinesPerCore * cores
	return max(steps, int(time.Duration(steps)*roundTrip/busyRoundTrip))
}

// noteDuration records how long a step has taken.
func (l *pipelineLoad) noteDuration(d time.Duration) {
	if d >= abandon.MinTimeout {
		l.slowUntil.Store(int64(time.Since(l.created) + slowStepsTime))
	}
}

// isSlow reports whether a client may time out before a transaction has reached its keys. That
// takes a message to the coordinator, one to each leader, and a round trip if that leader is new.
func (l *pipelineLoad) isSlow() bool {
	return 2*l.roundTrip() >= abandon.MinTimeout ||
		time.Since(l.created) < time.Duration(l.slowUntil.Load())
}
