// Package pacing lets a server slow down the bulk work of the engine and of backups, so that it
// does not delay client requests. The work proceeds in small steps, and after each one calls the
// server's scheduler, a [Yield], which may block.
//
// The scheduler travels in the context of a call, because the same call can be urgent for another
// caller. For example, a node that serves as a cache compacts to free space when it is full.
// Without a scheduler, nothing is delayed.
package pacing

import (
	"context"
	"io"
	"sync/atomic"
	"time"
)

// Yield is called between the steps of bulk work, with the processor and disk time that a step has
// used. It may block in proportion, and must be safe for concurrent use.
type Yield = func(ctx context.Context, used time.Duration)

type contextKey struct{}

// With returns a context whose bulk work calls yield.
func With(ctx context.Context, yield Yield) context.Context {
	return context.WithValue(ctx, contextKey{}, yield)
}

// From returns the Yield of a context, or nil.
func From(ctx context.Context) Yield {
	yield, _ := ctx.Value(contextKey{}).(Yield)
	return yield
}

// DiskTime returns the disk time to report to a Yield for a transfer of the given size. The clock
// does not show that time: writes are buffered, the kernel reads ahead, and a cloud volume responds
// at once until its quota is used up. The assumed rate of 250 MB/s, or 4 ns per byte, only weighs
// the disk against the processor. The scheduler finds the actual limit.
func DiskTime(bytes int64) time.Duration { return time.Duration(4 * bytes) }

// stepBytes is the most that one step transfers, so that no request queues behind more.
const stepBytes = 128 << 10

// Reader returns r with steps that call the Yield of ctx, if there is one. The time between reads
// is not charged, because the caller may be waiting for an object store.
func Reader(ctx context.Context, r io.ReaderAt) io.ReaderAt {
	return newReader(ctx, r, DiskTime(1))
}

// Rereader is Reader for a file that has just been read, and is therefore in the page cache. It
// charges only the processor time that hashing or sending the bytes takes, at about 1 GB/s.
func Rereader(ctx context.Context, r io.ReaderAt) io.ReaderAt {
	return newReader(ctx, r, time.Nanosecond)
}

func newReader(ctx context.Context, r io.ReaderAt, perByte time.Duration) io.ReaderAt {
	if yield := From(ctx); yield != nil {
		return &reader{ctx: ctx, yield: yield, from: r, perByte: perByte}
	}
	return r
}

type reader struct {
	ctx     context.Context
	yield   Yield
	from    io.ReaderAt
	perByte time.Duration
	used    atomic.Int64 // nanoseconds since the last yield
}

// ReadAt implements io.ReaderAt.
func (r *reader) ReadAt(p []byte, off int64) (n int, err error) {
	for n < len(p) && err == nil {
		began := time.Now()
		got := 0
		got, err = r.from.ReadAt(p[n:min(n+stepBytes, len(p))], off+int64(n))
		n += got

		// Small reads accumulate until they have cost as much as one whole step.
		used := r.used.Add(int64(time.Since(began) + r.perByte*time.Duration(got)))
		if time.Duration(used) >= r.perByte*stepBytes {
			r.yield(r.ctx, time.Duration(r.used.Swap(0)))
		}
	}
	return n, err
}
