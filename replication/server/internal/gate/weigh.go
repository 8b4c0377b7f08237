package gate

import "kvd/replication/wire"

const (
	// A standalone node holds a write in its frame, its object and its batch. A coordinator also
	// holds it in the core's request, and in a message and a send queue for each other replica.
	standaloneCopies = 3
	clusterCopies    = 8

	// A request with many short keys is decoded into structures that are much larger than the keys.
	decodedFactor   = 16
	maxDecodedBytes = 8 << 20
)

// User implements netquic.Weigher. Without authentication, clients are not told apart.
func (c *conn) User() string {
	if !c.guard.Enabled() {
		return ""
	}
	return c.session.Name()
}

// Weigh implements netquic.Weigher. It estimates the memory that a request of the given size takes
// until it has been served, which the transport reserves before it admits the request.
func (c *conn) Weigh(kind byte, size int) int {
	n := standaloneCopies * size
	if c.starter != nil { // only a cluster member is a Starter
		n = clusterCopies * size
	}
	switch wire.Kind(kind) {
	case wire.KindBatch, wire.KindTransact, wire.KindMultiRead, wire.KindMultiWrite:
		n += min(decodedFactor*size, maxDecodedBytes)
	}
	return n
}
