package replication

import (
	"errors"
	"testing"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// If a slow owner and its fallback replica both acknowledge a write, they count as one replica,
// because the fallback soon deletes its copy.
func TestSlowOwnerAndItsFallbackCountAsOneReplica(t *testing.T) {
	s := quietCluster(4, switches{})
	owners, _ := s.owners("k")
	first, late, silent := owners[0], owners[1], owners[2]
	late.slow = 300 * time.Millisecond
	silent.paused = true
	_, err := s.put(first, "k", "v", ring.All, false)
	doubt, ok := errors.AsType[*wire.InDoubtError](err)
	if !ok || doubt.Need != 3 || doubt.Got != 2 {
		t.Errorf("W=ALL while one of three owners has not received the write: %v", err)
	}
}
