package repair

import (
	"slices"
	"time"
)

const (
	minSyncTimeout = 5 * time.Second
	// maxSyncDoublings limits the timeout to 160 s.
	maxSyncDoublings = 5
	maxAbandoned     = 32
)

// syncTimeout is the time after which an anti-entropy round without progress is abandoned. The scan
// of a partition can take much longer than a message, because background work is throttled. A
// result that arrives for an abandoned round shows that the round was slow, not that a message was
// lost. The timeout then doubles; otherwise every round could end before it repairs anything.
type syncTimeout struct {
	doublings int
	rounds    []uint64 // IDs of the latest rounds that were abandoned with the current timeout
}

// duration returns the timeout of a round. It is the minimum unless the round waits for a scan,
// because a peer ignores summaries while it is busy, and only one round runs at a time.
func (t *syncTimeout) duration(awaitsScan bool) time.Duration {
	if !awaitsScan {
		return minSyncTimeout
	}
	return minSyncTimeout << t.doublings
}

func (t *syncTimeout) abandoned(round uint64) {
	if len(t.rounds) == maxAbandoned {
		t.rounds = slices.Delete(t.rounds, 0, 1)
	}
	t.rounds = append(t.rounds, round)
}

// arrivedLate handles the result of a scan that does not belong to the current round.
func (t *syncTimeout) arrivedLate(round uint64) {
	if slices.Contains(t.rounds, round) {
		t.doublings, t.rounds = min(t.doublings+1, maxSyncDoublings), t.rounds[:0]
	}
}

// settle restores the shortest timeout once no round has needed a scan for a while, so that a lost
// message does not delay later repairs.
func (t *syncTimeout) settle(sinceLastScan time.Duration) {
	if sinceLastScan > minSyncTimeout<<maxSyncDoublings {
		t.doublings = 0
	}
}
