package mirror

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/replication/client"
	"kvd/replication/ring"
)

const (
	// pollWait is how long a request waits for changes. It bounds the lag of an idle mirror.
	pollWait = 500 * time.Millisecond
	// roundPause follows a round (one request for a batch) that has caught up with the feed, so
	// that a stream of writes forms batches.
	roundPause = 50 * time.Millisecond
	// failurePause follows a request that has failed.
	failurePause = time.Second
	// promptRounds is the number of rounds after a change that do not wait for further changes. The
	// keys of a hash tag are copied only after a round in which none of them has changed (see "Hash
	// tags" in the package comment), so waiting in that round would delay the copy.
	promptRounds = 2
)

// batch is the result of one request to a feed. Each batch of the source is followed by a check
// that the source has not lost data, because the mirror would otherwise copy that loss to the
// target; see guard.check in guard.go.
type batch struct {
	client.Changes
	from        side
	requestedAt time.Time
	isFirst     bool              // the cursor was empty
	err         error             // the request has failed
	unknown     unknownPartitions // those in which the check could not rule out a loss
	behind      []ring.Partition  // those with which the feed has not caught up; sorted
	// isResumed marks the first batch of the source after a restart from the saved cursor. The
	// previous process may have sent a transaction for these keys that has yet to reach the target.
	isResumed bool
	// checked, unless it is nil, receives the result of the check, which begins after the batch has
	// been read and runs in the background.
	checked chan checkResult
}

type checkResult struct {
	unknown unknownPartitions
	err     error
}

// isCurrentFor reports whether the feed has caught up with a partition as of this batch, and a loss
// of data in that partition has been ruled out.
func (b *batch) isCurrentFor(part ring.Partition) bool {
	_, isBehind := slices.BinarySearch(b.behind, part)
	return !isBehind && !slices.Contains(b.unknown, part)
}

// feed fetches and checks the next batch of one side while the mirror applies the previous one.
type feed struct {
	side side
	client.MirrorFeed
}

func (s side) feed(prefix []byte, hasParts bool) feed {
	return feed{s, client.MirrorFeed{Client: s.ClusterClient, Prefix: prefix, HasParts: hasParts}}
}

// run sends the batches that follow cursor to out, until ctx is done. It repeats failed requests.
// g is nil for the target.
func (f feed) run(ctx context.Context, cursor []byte, g *guard, out chan<- batch) {
	var checks sync.WaitGroup
	defer checks.Wait()

	// The variable prompt counts the remaining rounds that do not wait; see promptRounds.
	for prompt := 0; ; prompt-- {
		wait := pollWait
		if prompt > 0 {
			wait = 0
		}

		b := f.next(ctx, cursor, wait)
		if len(b.Keys) > 0 {
			prompt = promptRounds + 1
		}

		if g != nil && b.err == nil {
			b.checked = make(chan checkResult, 1)
			checks.Go(func() {
				unknown, err := g.check(ctx)
				b.checked <- checkResult{unknown, err}
			})
		}

		select {
		case out <- b:
		case <-ctx.Done():
			return
		}

		if b.err != nil {
			cli.Sleep(ctx, failurePause)
			continue
		}

		cursor = b.Cursor
		if b.IsCurrent {
			cli.Sleep(ctx, roundPause)
		}
	}
}

func (f feed) next(ctx context.Context, cursor []byte, wait time.Duration) batch {
	b := batch{from: f.side, requestedAt: time.Now(), isFirst: len(cursor) == 0}
	b.Changes, b.behind, b.err = f.Next(ctx, cursor, wait)
	if b.err != nil {
		b.err = fmt.Errorf("read the change feed of the %s: %w", f.side.name, b.err)
	}
	return b
}
