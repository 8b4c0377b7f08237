package replication

import (
	"errors"
	"testing"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// An owner was slow, another node was asked to stand in for it, and both answered: they counted as
// two, and the stand-in forgot its copy a moment later.
func TestLateOwnerAndItsStandInAreOneHolder(t *testing.T) {
	s := quietCluster(4, switches{})
	owners, _ := s.owners("k")
	first, late, silent := owners[0], owners[1], owners[2]
	late.slow = 300 * time.Millisecond
	silent.paused = true
	_, err := s.put(first, "k", "v", ring.All, false)
	doubt, ok := errors.AsType[*wire.InDoubtError](err)
	if !ok || doubt.Need != 3 || doubt.Got != 2 {
		t.Errorf("W=ALL while one of three owners has got nothing: %v", err)
	}
}
