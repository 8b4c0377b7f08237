package checkpoint

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/replication/ring"
)

// Peers is a member's view of its cluster, for [Service.MayHaveTransactions].
type Peers struct {
	Voters []ring.NodeID // the members that decide changes of the topology, by majority
	// Supporting has this member, and the connected ones that are known to support this protocol.
	Supporting []ring.NodeID
	// IsLevelFixed is set if the feature level cannot be raised, for example because a connected
	// member runs an older version.
	IsLevelFixed bool
}

// MayHaveTransactions reports false only if no transaction has run anywhere in the cluster before
// the call.
//
// Before the first transaction, the cluster raises its feature level, a number in the topology.
// This member's own topology may not show that yet, although its replica already stores the writes
// of transactions. However, a majority of the voters accepts the new level before any transaction
// runs. The voters are therefore asked. If half of them have not accepted it, none can have run.
// Without enough responses, the result is true.
func (s *Service) MayHaveTransactions(ctx context.Context) bool {
	// The retries are for a member that has just started, and is still connecting.
	for end := time.Now().Add(stepTimeout); ; {
		peers := s.node.Peers()
		denials := 0
		m := message{step: stepInquire, set: max(rand.Uint64(), 1)}
		for _, r := range s.askAll(ctx, peers.Supporting, m, stepTimeout) {
			if r.verdict == levelRaised {
				return true
			}
			if r.verdict == done && slices.Contains(peers.Voters, r.member) {
				denials++
			}
		}

		if 2*denials >= len(peers.Voters) || peers.IsLevelFixed {
			return false
		}
		if ctx.Err() != nil || time.Now().After(end) {
			return true
		}
		time.Sleep(pollInterval)
	}
}

// inquire executes stepInquire.
func (s *Service) inquire() (verdict, error) {
	switch isRaised, err := s.node.IsLevelRaised(); {
	case err != nil:
		return failed, err
	case isRaised:
		return levelRaised, nil
	}
	return done, nil
}
