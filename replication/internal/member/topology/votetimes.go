package topology

import (
	"slices"
	"time"

	"kvd/replication/internal/register"
	"kvd/replication/ring"
)

// voteTimes holds how long each voter took for its last response: a round trip, the transfer of the
// topology, and a sync. A proposer that waited less would abandon every round before its responses
// arrive, and the topology could never change.
type voteTimes map[ring.NodeID]time.Duration

// ofMajority returns the time in which a majority of the voters is expected to respond, or 0 if too
// few are reachable.
func (v voteTimes) ofMajority(voters []register.Voter,
	isReachable func(ring.NodeID) bool) time.Duration {
	var times []time.Duration
	for _, voter := range voters {
		if isReachable(voter.Node) {
			times = append(times, v[voter.Node])
		}
	}
	if len(times) <= len(voters)/2 {
		return 0
	}
	slices.Sort(times)
	return times[len(voters)/2]
}

// phase identifies the requests of one Paxos phase of a proposal, and their responses: the prepare
// or the accept phase of one round.
type phase struct {
	round    uint64
	isAccept bool
}

func phaseOf(m *register.Message) phase {
	return phase{m.Ballot.Round, m.Kind == register.Accept || m.Kind == register.Accepted}
}
