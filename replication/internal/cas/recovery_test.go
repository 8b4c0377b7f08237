package cas

import (
	"slices"
	"testing"

	"kvd/replication/ring"
)

// Of five owners, one was declared dead and one has lost its disk. A record that both voted for may
// exist on only one of the other three, so recovery must copy from all three.
func TestRecoveryWithDeadOwner(t *testing.T) {
	isLost := func(id ring.NodeID) bool { return id == names[0] }
	c := AcceptorRecovery{Round: 1}
	for i, isEnough := range []bool{false, false, true} {
		c.HasClosed(names[i+2], true)
		from, keepsOwn, ok := c.Sources(names[1], names[:], isLost)
		if ok != isEnough || keepsOwn || ok && !slices.Equal(from, names[2:]) {
			t.Errorf("%d of 3 who are left: from %v, %v", i+1, from, ok)
		}
	}
}
