package tcp

import (
	"errors"
	"net"
	"os"
	"sync"
	"time"

	"kvd/lsm/budget"
)

const (
	// maxQueuedBytes of replies wait for one client, if the node can spare the memory. At the limit
	// the connection executes no more commands until its client reads.
	maxQueuedBytes = 256 << 20
	chunkBytes     = 64 << 10
	// freeChunkBytes is the size of a small chunk that is not charged to the memory budget. A queue
	// that cannot reserve memory has one such chunk at a time.
	freeChunkBytes = 4 << 10
	// maxStall is how long a write waits for the client before the rest of it is queued.
	maxStall = 100 * time.Millisecond
	// blockedTime is how long a full queue stands still before its client counts as blocked.
	blockedTime = time.Second
)

// outbox is a connection whose Write does not wait for a client that is not reading. Many clients
// send a whole pipeline before they read the first reply; if the server stopped reading whenever it
// could not write, each side would wait for the other.
//
// Writes go straight to the connection until one stalls. From then on they are queued, and a
// goroutine sends the queue until it is empty. The outbox lies beneath TLS, because a TLS
// connection cannot resume a write that has timed out.
//
// The queue consists of chunks, whose memory is reserved from the node's budget through account.
// When memory is short, the budget evicts (disconnects) a slow client. Each write is enclosed in
// AwaitClient and Resume, which tell the budget how long the server has waited for this client; see
// package budget.
type outbox struct {
	net.Conn
	account   *budget.Account
	maxChunks int
	isMinimal bool   // only the uncharged chunk is queued, as before a login; see Conn.AllowQueue
	onTimeout func() // called when the client has not read for ReplyTimeout
	// onBlocked is called when the queue can neither grow nor be sent. It buffers more of the
	// client's commands without blocking, so that the client can finish sending and begin to read,
	// and reports whether there were any. It is Conn.readAhead, or nil.
	onBlocked func() bool
	armed     time.Time // when the write deadline of maxStall was last set
	written   progress  // the bytes that drain has sent, which postpone an eviction

	mu      sync.Mutex
	changed sync.Cond // signaled when chunks decreases
	queue   [][]byte
	chunks  int       // those in queue and the one being sent; drain runs while there are any
	movedAt time.Time // when the sending of the current chunk began
	err     error     // why sending has failed
}

func newOutbox(conn net.Conn, account *budget.Account, onTimeout func()) *outbox {
	o := &outbox{Conn: conn, account: account, maxChunks: maxQueuedBytes / chunkBytes,
		onTimeout: onTimeout}
	o.changed.L = &o.mu
	return o
}

// Write sends or queues p. Calls must not overlap.
func (o *outbox) Write(p []byte) (n int, err error) {
	defer o.account.AwaitClient().Resume()
	now := time.Now()
	if !o.isSending() {
		if now.Sub(o.armed) > maxStall/2 { // setting a deadline for every reply is too expensive
			o.armed = now
			_ = o.SetWriteDeadline(now.Add(maxStall))
		}
		if n, err = o.Conn.Write(p); !errors.Is(err, os.ErrDeadlineExceeded) {
			return n, err
		}
	}

	// A client whose commands are still being executed is not expected to read yet, so each write
	// restarts ReplyTimeout.
	o.armed = time.Time{}
	_ = o.SetWriteDeadline(now.Add(ReplyTimeout))
	if err := o.enqueue(p[n:]); err != nil {
		return n, err
	}
	return len(p), nil
}

// isSending reports whether replies are queued.
func (o *outbox) isSending() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.chunks > 0
}

// enqueue copies p to the queue. It fills the last chunk, and then adds one from the budget. It
// waits for drain if the queue has as many chunks as it may have. If the budget has no memory to
// spare, an empty queue gets the uncharged chunk, and any other waits for drain or for memory.
func (o *outbox) enqueue(p []byte) error {
	o.mu.Lock()
	defer o.mu.Unlock()

	for len(p) > 0 && o.err == nil {
		last := len(o.queue) - 1
		switch {
		case last >= 0 && len(o.queue[last]) < cap(o.queue[last]):
			n := min(len(p), cap(o.queue[last])-len(o.queue[last]))
			o.queue[last] = append(o.queue[last], p[:n]...)
			p = p[n:]
		case o.chunks > 0 && (o.isMinimal || o.chunks >= o.maxChunks):
			o.changed.Wait()
		case !o.isMinimal && o.account.TrySpare(chunkBytes):
			o.addChunk(chunkBytes)
		case o.chunks == 0: // without memory, the replies still advance one small chunk at a time
			o.addChunk(freeChunkBytes)
		case o.onBlocked != nil && time.Since(o.movedAt) >= blockedTime && o.onBlocked():
			// Input has been read ahead, which may have unblocked the client, so try again.
		default: // other connections do not signal when they release the shared budget
			poll := time.AfterFunc(maxStall, o.wake)
			o.changed.Wait()
			poll.Stop()
		}
	}

	return o.err
}

func (o *outbox) addChunk(size int) {
	o.queue = append(o.queue, make([]byte, 0, size))
	o.chunks++
	if o.chunks == 1 {
		o.movedAt = time.Now()
		go o.drain()
	}
}

func (o *outbox) wake() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.changed.Broadcast()
}

// drain sends the queue. After an error it closes the connection and discards the rest.
func (o *outbox) drain() {
	o.mu.Lock()
	defer o.mu.Unlock()

	// Each release of memory counts as progress of the client, which postpones its eviction (the
	// disconnection of a slow client; see package budget). So that a client cannot avoid eviction
	// by reading a little at a time, the memory of sent chunks is released only after
	// budget.ProgressBytes, or at the end.
	sent := 0
	reserved := int64(0)
	for o.chunks > 0 {
		chunk := o.queue[0]
		o.queue[0] = nil
		o.queue = o.queue[1:]
		o.movedAt = time.Now()
		if o.err == nil {
			o.mu.Unlock()
			err := o.send(chunk)
			o.mu.Lock()
			o.err = err
		}

		o.chunks--
		if cap(chunk) == chunkBytes {
			reserved += chunkBytes
		}

		sent += len(chunk)
		if o.chunks == 0 || sent >= budget.ProgressBytes {
			o.account.Release(reserved)
			sent = 0
			reserved = 0
		}
		o.changed.Broadcast()
	}
	o.queue = nil
}

func (o *outbox) send(chunk []byte) error {
	defer o.account.AwaitClient().Resume()
	_, err := o.Conn.Write(chunk)
	o.written.add(len(chunk), o.account)
	if err == nil {
		_ = o.SetWriteDeadline(time.Now().Add(ReplyTimeout))
		return nil
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		o.onTimeout()
	}
	_ = o.Conn.Close() // wakes the session if it is waiting for a command
	return err
}

// wait returns when the queue is empty.
func (o *outbox) wait() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for o.chunks > 0 {
		o.changed.Wait()
	}
}
