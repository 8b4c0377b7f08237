package status

import (
	"strings"
	"testing"

	"kvd/replication"
	"kvd/replication/ring"
)

func TestFeatureLevelNamesOldestVersion(t *testing.T) {
	for _, c := range []struct {
		ring            replication.Ring
		oldest, outlook string
	}{
		{replication.Ring{Epoch: 1}, "b97497d", "unless you set --max-feature-level"},
		{replication.Ring{Epoch: 2, MaxLevel: new(uint64(0))}, "ac710e0", "held at 0"},
		{replication.Ring{Epoch: 1, Level: 3, MaxLevel: new(uint64(3))}, "ac710e0", "held at 3"},
		{replication.Ring{Epoch: 5, Level: 4, MaxLevel: new(uint64(3))}, "9e9e5509", "held at 4"},
		{replication.Ring{Epoch: 1, Level: 7}, "9e9e5509", "unless you set --max-feature-level"},
		{replication.Ring{Epoch: 2, Level: ring.Features}, "", "to any released version"},
	} {
		if f := featureLevelOf(&c.ring); f.OldestVersion != c.oldest || !strings.HasSuffix(f.String(), c.outlook) {
			t.Errorf("level %d in epoch %d: %s", c.ring.Level, c.ring.Epoch, f)
		}
	}
}
