package quorum

import "kvd/replication/internal/member/env"

// WriteOrigin returns the origin of the request if op coordinates a write. The cluster simulator
// uses it to attribute each dot to a client request.
func WriteOrigin(op env.Operation) (from env.Origin, isWrite bool) {
	if p, ok := op.(*putOp); ok {
		return p.from, true
	}
	return env.Origin{}, false
}
