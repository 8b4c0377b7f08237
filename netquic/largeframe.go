package netquic

import (
	"context"
	"errors"
	"os"
	"sync"
	"time"

	"kvd/lsm/budget"
)

// A request that exceeds the read buffer of its stream must reserve memory from Options.Memory
// before the server receives it. The amount is its weight, the memory that serving it needs (see
// Weigher). If that is not available in time, the server refuses the request and discards its bytes
// as they arrive. See "Memory accounting" in the package documentation.
//
// A request is one frame. In stream.in, the reader of the frames (reader.go), need is the size of
// the incomplete frame, partial() is how much of it has arrived, and busyBytes is the size of the
// read buffer.

// A request is slow once it falls behind senderBytesPerSecond by more than senderGrace.
const (
	senderGrace          = 100 * time.Millisecond
	senderBytesPerSecond = 8 << 20
)

// largeFrame is the reservation of a request that exceeds the read buffer.
//
// Each such request has an account of its own, so it waits in line behind the large requests of
// other connections, and the small requests of its connection keep their priority. It reserves its
// whole weight at once, because requests that each held a part would block each other. If it then
// arrives slowly, it releases what it has not filled, so that announcing a size does not tie up
// memory.
type largeFrame struct {
	account  *budget.Account
	reserved int       // reserved bytes
	began    time.Time // when the request began to wait for memory
}

// growTo waits until at least n bytes are reserved, and reports whether they are.
func (r *largeFrame) growTo(ctx context.Context, n int) bool {
	if r.account.Reserve(ctx, int64(n-r.reserved)) != nil {
		return false
	}
	r.reserved = max(r.reserved, n)
	return true
}

// shrink releases all but n bytes.
func (r *largeFrame) shrink(n int) {
	r.account.Release(int64(r.reserved - n))
	r.reserved = min(r.reserved, n)
}

// release ends the reservation, if there is one.
func (r *largeFrame) release() {
	if r.account != nil {
		r.account.Close()
		*r = largeFrame{}
	}
}

// isLargeFrameNext reports whether the incomplete frame must be read with receiveLarge. Anonymous
// clients (see Anonymous) get no reservation; checkPartial limits their frames.
func (stream *serverStream) isLargeFrameNext() bool {
	if stream.conn.account == nil || stream.in.need <= stream.in.busyBytes {
		return false
	}
	hasBegun := stream.in.partial() >= firstBufferBytes // so receiveLarge can parse the header
	isComplete := stream.in.partial() >= stream.in.need
	if !hasBegun || isComplete {
		return false
	}

	// Only the login shows whether the client is anonymous. If this is the first frame, it is too
	// large to be the greeting that carries a token, so the client logs in without one. If the
	// login fails, handleBatch gets the same error and reports it.
	if err := stream.login(frame{}); err != nil {
		return false
	}
	return !stream.conn.isAnonymous()
}

// receiveLarge reads the rest of a large request, and leaves its reservation in stream.large. If
// there is no memory in time, it refuses and skips the request. It returns the error of the stream.
func (stream *serverStream) receiveLarge() error {
	c := stream.conn
	f := stream.in.header()
	weight := c.weigh(kindOf(f.body), stream.in.need)
	f.body = nil // the buffer will be replaced

	stream.large = largeFrame{account: c.newAccount(), began: time.Now()}
	stream.large.account.SetUser(c.user)
	ctx, cancel := context.WithDeadline(c.ctx, deadlineOf(f, stream.large.began))
	defer cancel()

	err := stream.fillLarge(ctx, weight)
	if err != budget.ErrExhausted {
		return err
	}

	stream.large.release()
	stream.in.skipFrame()
	c.admission.isDiscarding.Store(stream.in.skip > 0)
	stream.responses = appendStatus(stream.responses, f.id, statusOverloaded)
	stream.responseCount++
	return nil
}

// fillLarge reads until the frame is complete and stream.large holds weight bytes. A read deadline
// detects that the sender is slow. From then on, only the size of the read buffer is reserved, and
// the full weight must be reserved again at the end.
func (stream *serverStream) fillLarge(ctx context.Context, weight int) error {
	stream.frameTimer.stop() // the wait does not count against the sender
	if !stream.large.growTo(ctx, weight) {
		return budget.ErrExhausted
	}
	defer stream.qs.SetReadDeadline(time.Time{})

	began := time.Now()
	isSlow := false
	for stream.in.partial() < stream.in.need {
		bufferBytes := min(2*stream.in.partial(), stream.in.need, weight)
		if !isSlow {
			earned := time.Duration(stream.in.partial()) * time.Second / senderBytesPerSecond
			stream.qs.SetReadDeadline(began.Add(senderGrace + earned))
		} else if !stream.large.growTo(ctx, bufferBytes) {
			return budget.ErrExhausted
		}

		stream.frameTimer.update(stream.in.partial())
		// A budget that is short of memory evicts clients for which it waits without progress.
		await := stream.large.account.AwaitClient()
		n, err := stream.in.fill()
		await.Resume()
		stream.conn.server.counters.bytesIn.Add(uint64(n))
		stream.conn.lastActive.Store(time.Now().UnixNano())
		if stream.in.partial()%budget.ProgressBytes < n { // this read has passed a multiple
			stream.large.account.NoteProgress()
		}

		if errors.Is(err, os.ErrDeadlineExceeded) && !isSlow {
			isSlow = true
			stream.qs.SetReadDeadline(time.Time{})
			stream.large.shrink(bufferBytes)
		} else if err != nil {
			return err
		}
	}

	stream.frameTimer.stop()
	if !stream.large.growTo(ctx, weight) {
		return budget.ErrExhausted
	}
	return nil
}

// discardBytesPerSecond limits how fast a server that is short of memory receives the requests that
// it has refused. Receiving costs as much CPU time as serving, so hundreds of refused uploads would
// otherwise starve the few that were admitted.
const discardBytesPerSecond = 16 << 20

// discardPacer spaces the reads of refused requests over all connections.
type discardPacer struct {
	mu   sync.Mutex
	next time.Time
}

// delay returns how long to pause after n bytes have been discarded.
func (p *discardPacer) delay(now time.Time, n int) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.next.Before(now) {
		p.next = now
	}
	p.next = p.next.Add(time.Duration(n) * time.Second / discardBytesPerSecond)
	return p.next.Sub(now)
}

// paceDiscard pauses after a read of n bytes within a refused request, if others wait for memory.
func (stream *serverStream) paceDiscard(n int) {
	s := stream.conn.server
	if s.o.Memory.Metrics().Waiting == 0 {
		return
	}
	select {
	case <-time.After(s.discards.delay(time.Now(), n)):
	case <-stream.conn.ctx.Done():
	}
}
