package topology

import (
	"testing"
	"time"

	"kvd/replication/internal/register"
	"kvd/replication/ring"
)

func TestDeadVoterDoesNotHideSlowVoter(t *testing.T) {
	times := voteTimes{"fast": time.Millisecond, "dead": time.Millisecond, "slow": time.Second}
	voters := []register.Voter{{Node: "fast"}, {Node: "dead"}, {Node: "slow"}}
	if got := times.ofMajority(voters, func(id ring.NodeID) bool { return id != "dead" }); got != time.Second {
		t.Errorf("a majority is expected after %v", got)
	}
}
