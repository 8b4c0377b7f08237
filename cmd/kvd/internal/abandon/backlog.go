package abandon

import "time"

// While the node is paused, its receive window fills, and further requests wait in the client's
// kernel. If the client then gives up, its FIN waits behind this backlog, so the connection still
// looks open when the node resumes. Before the node executes the first write request of such a
// connection, Conn.IsAbandoned (conn.go) therefore calls awaitBacklog. That reads the input into
// memory, until either the FIN arrives or the client proves to be waiting.
//
// Normally, data that arrives after a pause proves that its client has not given up. A backlog
// proves nothing, because it was sent earlier. Conn.horizon is the time from which arriving data
// counts as proof. Conn.examine moves it into the future when it suspects a backlog, and
// awaitBacklog moves it back to the present when the backlog has ended.

const (
	// minWindowBytes is a lower bound on the size of a full receive window, and on the data that
	// arrives in one round while the client's kernel is sending a backlog.
	minWindowBytes = 8 << 10
	// maxBacklogBytes is twice the largest send buffer that Linux gives a client by default.
	maxBacklogBytes = 8 << 20
	// backlogLifetime is how far Conn.examine moves the horizon into the future. It matters if no
	// write request arrives, so that awaitBacklog does not run. By the end of this time, the node
	// has sent replies, to which the kernel of a closed client responds with a reset.
	backlogLifetime = 10 * time.Second
	// maxWakeTime is how long after a pause a blocked read may return the data that has waited.
	maxWakeTime = time.Second

	// awaitBacklog measures the input in rounds. A round lasts one round trip and roundMargin.
	// maxRounds limits the delay of a waiting client.
	roundMargin  = 50 * time.Millisecond
	maxRounds    = 40
	pollInterval = 2 * time.Millisecond
	chunkBytes   = 64 << 10
)

// stall is the point at which a pause stopped the reading of a connection.
type stall struct {
	began    time.Duration // since the detector started
	consumed uint64        // the bytes that had been read by then
}

// hasCaughtUp reports whether a backlog has ended, given the bytes that have arrived in the last
// round, in the round before it, and in an average round since the pause began.
//
// A backlog arrives at the speed of the link, which was idle for most of the pause. Once TCP's slow
// start is over, it is therefore well above the average. New requests arrive at the average rate,
// however high that is. On a link that stays saturated the two look alike, and the wait continues,
// because an abandoned write could undo a later one.
func hasCaughtUp(last, previous, average uint64) bool {
	isAccelerating := last > previous+previous/4
	return last < minWindowBytes || (!isAccelerating && last <= average+average/16)
}

// awaitBacklog reads ahead until the connection is closed, or the client proves to be waiting: its
// input has caught up although the window is open, or exceeds what its kernel could hold. A client
// that is still undecided after maxRounds counts as waiting too.
func (c *Conn) awaitBacklog() {
	c.awaiting.Lock()
	defer c.awaiting.Unlock()

	s := inspect(c.Conn)
	limit := s.received + maxBacklogBytes
	round := s.roundTrip + roundMargin

	var previous uint64
	for range maxRounds {
		before := s.received
		end := time.Now().Add(round)
		for isOver := false; !isOver && s.received < limit; s = inspect(c.Conn) {
			// Stop if the FIN has arrived or the horizon has passed. The 0 says that no bytes were
			// just read.
			if _, hasBacklog := c.examine(0); !hasBacklog {
				return
			}
			if c.ReadAhead(c.account.TrySpare) {
				continue
			}
			isOver = time.Now().After(end)
			if !isOver {
				time.Sleep(pollInterval)
			}
		}

		last := s.received - before
		average := c.averageBytes(s.received, round)
		isTooLong := s.received >= limit
		isWindowOpen := s.unread < minWindowBytes
		if isTooLong || (isWindowOpen && hasCaughtUp(last, previous, average)) {
			break
		}
		previous = last
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	// The backlog has ended, so any further data is new, and proves that the client has not given
	// up.
	if !s.isClosed {
		c.horizon = time.Since(c.detector.started)
	}
}

// averageBytes returns how much input has arrived per round since the pause began.
func (c *Conn) averageBytes(received uint64, round time.Duration) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	elapsed := time.Since(c.detector.started) - c.stall.began
	return uint64(float64(received-c.stall.consumed) * round.Seconds() / elapsed.Seconds())
}

// ReadAhead moves a chunk from the socket to memory, which reserve must charge to the account of
// the connection. It returns false instead of blocking.
func (c *Conn) ReadAhead(reserve func(bytes int64) bool) bool {
	if !c.reading.TryLock() {
		return false // Read is emptying the socket
	}
	defer c.reading.Unlock()

	size := min(inspect(c.Conn).unread, chunkBytes)
	if size == 0 || !reserve(int64(size)) {
		return false
	}

	chunk := make([]byte, size)
	n, _ := c.Conn.Read(chunk) // after an error, the next Read fails too and reports it
	c.account.Release(int64(size - n))
	if n > 0 {
		c.buffered = append(c.buffered, chunk[:n])
		c.bufferedBytes.Add(int64(n))
	}
	return n > 0
}

// Buffered returns how many bytes have been read ahead. Polling the socket does not reveal them.
func (c *Conn) Buffered() int64 { return c.bufferedBytes.Load() }
