package gate

import "kvd/replication/wire"

const (
	// These are the numbers of copies of a write that are in memory while it is served. A
	// standalone node has the received message, the value in its stored form, and the engine's
	// write batch. A cluster member that coordinates the write also has the request that its state
	// machine keeps, and for each of the two other replicas a message and its copy in the send
	// queue.
	standaloneCopies = 3
	clusterCopies    = 8

	// A request with many short keys is decoded into structures that are much larger than the keys.
	decodedFactor   = 16
	maxDecodedBytes = 8 << 20
	// jsonFactor is the same for the lists and maps of an administrative request, which is also
	// encoded again and described in the audit log. Package wire limits their lengths.
	jsonFactor   = 64
	maxJSONBytes = 32 << 20
)

// User implements netquic.Weigher. Each user has a share of the memory budget, and the transport
// charges the connection's requests to the user named here. Without authentication, clients are not
// told apart.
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
	case wire.KindMembers, wire.KindUsers:
		n += min(jsonFactor*size, maxJSONBytes)
	}
	return n
}
