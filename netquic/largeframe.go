package netquic

import (
	"context"
	"errors"
	"os"
	"sync"
	"time"

	"kvd/lsm/budget"
)

// A request is slow once it falls behind senderBytesPerSecond by more than senderGrace.
const (
	senderGrace          = 100 * time.Millisecond
	senderBytesPerSecond = 8 << 20
)

// largeFrame is the reservation of a request that exceeds the read buffer.
//
// Each such request has an account of its own, so it waits in line behind those of other
// connections, and the small requests of its connection keep their priority. It reserves all that
// it will need at once, because requests that each held a part would block each other. A slow one
// then gives back what it has not filled, so that announcing a size does not tie up memory.
type largeFrame struct {
	account *budget.Account
	held    int
	began   time.Time
}

// cover waits until the request holds at least n bytes, and reports whether it does.
func (r *largeFrame) cover(ctx context.Context, n int) bool {
	if r.account.Reserve(ctx, int64(n-r.held)) != nil {
		return false
	}
	r.held = max(r.held, n)
	return true
}

// shrink releases all but n bytes.
func (r *largeFrame) shrink(n int) {
	r.account.Release(int64(r.held - n))
	r.held = min(r.held, n)
}

// release ends the reservation, if there is one.
func (r *largeFrame) release() {
	if r.account != nil {
		r.account.Close()
		*r = largeFrame{}
	}
}

// isLargeFrameNext reports whether the incomplete frame must be read with receiveLarge. Anonymous
// clients get no reservation; checkPartial limits their frames.
func (l *serverStream) isLargeFrameNext() bool {
	return l.c.account != nil && l.in.need > l.in.busyBytes &&
		l.in.partial() >= firstBufferBytes && l.in.partial() < l.in.need &&
		l.login(frame{}) == nil && !l.c.isAnonymous()
}

// receiveLarge reads the rest of a large request, and leaves its reservation in l.large. If there
// is no memory in time, it refuses and skips the request. It returns the error of the stream.
func (l *serverStream) receiveLarge() error {
	c := l.c
	f := l.in.header()
	weight := c.weigh(kindOf(f.body), l.in.need)
	f.body = nil // the buffer will be replaced
	l.large = largeFrame{account: c.newAccount(), began: time.Now()}
	l.large.account.SetUser(c.user)
	ctx, cancel := context.WithDeadline(c.ctx, deadlineOf(f, l.large.began))
	defer cancel()

	err := l.fillLarge(ctx, weight)
	if err != budget.ErrExhausted {
		return err
	}

	l.large.release()
	l.in.skipFrame()
	c.admission.isDiscarding.Store(l.in.skip > 0)
	l.responses = appendStatus(l.responses, f.id, statusOverloaded)
	l.count++
	return nil
}

// fillLarge reads until the frame is complete and l.large holds weight bytes.
func (l *serverStream) fillLarge(ctx context.Context, weight int) error {
	l.slow.stop() // the wait does not count against the sender
	if !l.large.cover(ctx, weight) {
		return budget.ErrExhausted
	}
	defer l.qs.SetReadDeadline(time.Time{})

	began := time.Now()
	isSlow := false
	for l.in.partial() < l.in.need {
		bufferBytes := min(2*l.in.partial(), l.in.need, weight)
		if !isSlow {
			earned := time.Duration(l.in.partial()) * time.Second / senderBytesPerSecond
			l.qs.SetReadDeadline(began.Add(senderGrace + earned))
		} else if !l.large.cover(ctx, bufferBytes) {
			return budget.ErrExhausted
		}

		l.slow.update(l.in.partial())
		await := l.large.account.AwaitClient()
		n, err := l.in.fill()
		await.Resume()
		l.c.s.counters.bytesIn.Add(uint64(n))
		l.c.lastActive.Store(time.Now().UnixNano())
		if l.in.partial()%budget.ProgressBytes < n {
			l.large.account.NoteProgress()
		}

		if errors.Is(err, os.ErrDeadlineExceeded) && !isSlow {
			isSlow = true
			l.qs.SetReadDeadline(time.Time{})
			l.large.shrink(bufferBytes)
		} else if err != nil {
			return err
		}
	}

	l.slow.stop()
	if !l.large.cover(ctx, weight) {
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
func (l *serverStream) paceDiscard(n int) {
	s := l.c.s
	if s.o.Memory.Metrics().Waiting == 0 {
		return
	}
	select {
	case <-time.After(s.discards.delay(time.Now(), n)):
	case <-l.c.ctx.Done():
	}
}
