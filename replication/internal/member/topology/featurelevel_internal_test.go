package topology

import (
	"strings"
	"testing"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestRefusedFlushDoesNotBlameSortedSets(t *testing.T) {
	for isRemoval, want := range map[bool]string{true: "eviction and flushing", false: "sorted sets above 1 MiB"} {
		err := fixedListError(ring.LRUCaches, &wire.Op{IsRemoval: isRemoval})
		if !strings.HasPrefix(err.Error(), want) {
			t.Errorf("the error is %q, want %q at its start", err, want)
		}
	}
}
