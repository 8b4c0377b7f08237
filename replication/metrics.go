package replication

import "kvd/replication/wire"

// Metrics are a node's counters since it was created. They are not read atomically, so a request in
// flight may be included in only some of them.
type Metrics struct {
	Ops       []OpMetrics // by Kind, ascending
	Malformed uint64      // requests that could not be decoded
	Refused   uint64      // requests rejected while draining
	Draining  bool
	Expired   uint64 // objects with expired values purged (standalone node only)
}

// RequestTimes returns the combined latency histogram of the given kinds of requests.
func (n *Node) RequestTimes(kinds ...wire.Kind) (t RequestTimes) {
	for _, k := range kinds {
		n.ops[k].AddTo(&t)
	}
	return t
}
