package netquic

import (
	"context"
	"time"

	"golang.org/x/sync/semaphore"
)

const (
	smallBytes = 16 << 10 // largest frame that counts as small: one value, not a scan page

	// With 256 callers scanning 50 KB at a time, concurrent inserts took 2.9, 4.8 and 7.4 ms with a
	// quota of 128, 256 and 512 KiB. These scans were equally fast with each quota; scans of 1 MiB
	// were 4% faster with 512 KiB.
	largeQuotaBytes = 128 << 10
	smallQuotaBytes = 1 << 20
)

// sendQuota bounds the bytes queued on a stream. Small and large frames have separate quotas, so
// that small frames do not wait behind large ones.
//
// Waiters are served in FIFO order to bound tail latency. If they race instead, 256 callers that
// scan 50 KB at a time wait 100 ms on average, but 1 s at the 99th percentile and up to 4 s.
// Inserts wait just as long, because their stream is not read in the meantime.
type sendQuota struct {
	free   *semaphore.Weighted
	bytes  int64
	queued int64 // quota held by queued frames; guarded by groupWriter.mu
}

func newSendQuota(bytes int64) sendQuota {
	return sendQuota{free: semaphore.NewWeighted(bytes), bytes: bytes}
}

// acquire waits until a frame of n bytes may be queued, and returns the amount of quota taken. A
// frame that is larger than the quota takes all of it. The caller must add the amount to queued or
// release it. acquire fails when ctx is done or a non-zero deadline passes.
func (r *sendQuota) acquire(ctx context.Context, deadline time.Time, n int) (
	taken int64, err error) {
	taken, ok := r.tryAcquire(n)
	if ok {
		return taken, nil
	}

	until := ctx
	if own, has := ctx.Deadline(); !deadline.IsZero() && (!has || deadline.Before(own)) {
		var cancel context.CancelFunc
		until, cancel = context.WithDeadline(ctx, deadline)
		defer cancel()
	}

	if r.free.Acquire(until, taken) == nil {
		return taken, nil
	}
	if err := ctx.Err(); err != nil {
		return 0, err
	}
	return 0, ErrTimeout
}

// tryAcquire is the non-blocking form of acquire.
func (r *sendQuota) tryAcquire(n int) (taken int64, ok bool) {
	taken = min(int64(n), r.bytes)
	return taken, r.free.TryAcquire(taken)
}

// releaseQueuedLocked releases the quota held by queued frames.
func (r *sendQuota) releaseQueuedLocked() {
	r.free.Release(r.queued)
	r.queued = 0
}
