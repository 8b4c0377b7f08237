package netquic

import (
	"context"
	"time"

	"golang.org/x/sync/semaphore"
)

const (
	smallBytes = 16 << 10 // a frame up to this is small: a pair, not a page of many

	// Inserts beside 256 callers who scan 50 KB at a time took 2.9, 4.8 and 7.4 ms with 128, 256
	// and 512 KiB. The scans were as fast; those of 1 MiB were 4 % faster with 512.
	largeQuotaBytes = 128 << 10
	smallQuotaBytes = 1 << 20
)

// sendQuota bounds the bytes of small or of large frames that are queued on a lane, so that small ones
// do not wait for large ones. Who finds none waits, and is let in in turn. When all who waited
// raced for it, of 256 callers who scan 50 KB at a time, in 100 ms on average, one in a hundred
// waited for a second, some for four, and inserts as long: nobody read their lane meanwhile.
type sendQuota struct {
	free   *semaphore.Weighted
	bytes  int64
	queued int64 // taken by what is queued; guarded by groupWriter.mu
}

func newSendQuota(bytes int64) sendQuota {
	return sendQuota{free: semaphore.NewWeighted(bytes), bytes: bytes}
}

// acquire waits until a frame of n bytes may be queued, and returns how much it takes: all there is,
// if it is larger. The caller adds that to queued, or releases it. It gives up when ctx ends or the
// deadline, if there is one, passes.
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

// tryAcquire is enter, unless that would have to wait.
func (r *sendQuota) tryAcquire(n int) (taken int64, ok bool) {
	taken = min(int64(n), r.bytes)
	return taken, r.free.TryAcquire(taken)
}

// releaseQuotasLocked lets those who wait have the room of what was queued.
func (r *sendQuota) releaseQueuedLocked() {
	r.free.Release(r.queued)
	r.queued = 0
}
