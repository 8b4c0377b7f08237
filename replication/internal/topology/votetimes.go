package topology

import (
	"slices"
	"time"

	"kvd/replication/register"
	"kvd/replication/ring"
)

// voteTimes holds how long each voter took for its last response: a round trip, the transfer of the
// topology, and a sync. A proposer that waited less would abandon every round before its responses
// arrive, and the topology could never change.
type voteTimes map[ring.NodeID]time.Duration

// ofMajority returns the time in which a majority of the voters has responded.
func (v voteTimes) ofMajority(voters []register.Voter) time.Duration {
	if len(voters) == 0 {
		return 0
	}
	var times []time.Duration
	for _, voter := range voters {
		times = append(times, v[voter.Node])
	}
	slices.Sort(times)
	return times[len(times)/2]
}

// phase identifies the requests of one phase of a proposal, and their responses.
type phase struct {
	round    uint64
	isAccept bool
}

func phaseOf(m *register.Message) phase {
	return phase{m.Ballot.Round, m.Kind == register.Accept || m.Kind == register.Accepted}
}
