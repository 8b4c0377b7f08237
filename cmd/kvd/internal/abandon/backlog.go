package abandon

import "time"

const (
	// minWindowBytes is a lower bound on the size of a full receive window, and on the data that
	// arrives in one round while the client's kernel is sending a backlog.
	minWindowBytes = 8 << 10
	// maxBacklogBytes is twice the largest send buffer that Linux gives a client by default.
	maxBacklogBytes = 8 << 20
	// backlogLifetime ends the suspicion of a connection that attempts no write. By then, its
	// replies have made the kernel of a closed client reset it.
	backlogLifetime = 10 * time.Second
	// maxWakeTime is how long after a pause a blocked read may return the data that has waited.
	maxWakeTime = time.Second

	// A round lasts one round trip and roundMargin. maxRounds limits the delay of a waiting client.
	roundMargin  = 50 * time.Millisecond
	maxRounds    = 40
	pollInterval = 2 * time.Millisecond
	chunkBytes   = 64 << 10
)

// awaitBacklog reads ahead until the connection is closed, or the client proves to be waiting: it
// sends almost nothing for a round although the window is open, or more than its kernel could hold.
// A client that is still undecided after maxRounds counts as waiting too.
func (c *Conn) awaitBacklog() {
	c.awaiting.Lock()
	defer c.awaiting.Unlock()
	s := inspect(c.Conn)
	limit := s.received + maxBacklogBytes
	for range maxRounds {
		before, end := s.received, time.Now().Add(s.roundTrip+roundMargin)
		for isOver := false; !isOver && s.received < limit; s = inspect(c.Conn) {
			if _, hasBacklog := c.examine(0); !hasBacklog {
				return
			}
			if !c.ReadAhead(c.account.TrySpare) {
				time.Sleep(pollInterval)
				isOver = time.Now().After(end)
			}
		}
		if s.received >= limit || s.received-before < minWindowBytes && s.unread < minWindowBytes {
			break
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if !s.isClosed {
		c.horizon = time.Since(c.detector.started)
	}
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
	n, _ := c.Conn.Read(chunk) // the next Read fails too
	c.account.Release(int64(size - n))
	if n > 0 {
		c.buffered = append(c.buffered, chunk[:n])
		c.bufferedBytes.Add(int64(n))
	}
	return n > 0
}

// Buffered returns how many bytes have been read ahead. Polling the socket does not reveal them.
func (c *Conn) Buffered() int64 { return c.bufferedBytes.Load() }
