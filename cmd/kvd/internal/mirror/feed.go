package mirror

import (
	"context"
	"fmt"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/replication/client"
)

const (
	// pollWait is how long a request waits for changes. It bounds the lag of an idle mirror.
	pollWait = 500 * time.Millisecond
	// roundPause follows a current round, so that a stream of writes forms batches.
	roundPause = 50 * time.Millisecond
	// failurePause follows a request that has failed.
	failurePause = time.Second
	// prefetchedBatches is the number of batches that a feed fetches ahead.
	prefetchedBatches = 2
)

// batch is the result of one request to a feed.
type batch struct {
	client.Changes
	from        side
	requestedAt time.Time
	isFirst     bool              // the cursor was empty
	err         error             // the request has failed
	unknown     unknownPartitions // of the check that follows a batch of the source
}

// feed fetches the batches of one side while the mirror applies earlier ones.
type feed struct {
	side
	prefix []byte
}

// run sends the batches that follow cursor to out, until ctx is done. It repeats failed requests.
func (f feed) run(ctx context.Context, cursor []byte, out chan<- batch) {
	for {
		b := f.next(ctx, cursor)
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

func (f feed) next(ctx context.Context, cursor []byte) batch {
	b := batch{from: f.side, requestedAt: time.Now(), isFirst: len(cursor) == 0}
	b.Changes, b.err = f.NextChanges(ctx, f.prefix, cursor, pollWait)
	if b.err != nil {
		b.err = fmt.Errorf("read the change feed of the %s: %w", f.name, b.err)
	}
	return b
}
