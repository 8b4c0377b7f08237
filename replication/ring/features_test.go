package ring

import (
	"strings"
	"testing"
)

func TestChangesKeepTheFeatureLevel(t *testing.T) {
	for _, level := range []uint64{BaseLevel, Features} {
		topo := Bootstrap(mustPlace(t, someMembers(3, 1), 3), 1, "")
		topo.Level = level
		decoded, err := DecodeTopology(configured(t, topo, Settings{BackupKeep: "7"}).AppendTo(nil))
		if err != nil || decoded.Level != level {
			t.Fatalf("level %d: %v", level, err)
		}

		_, err = topo.With(Change{Do: Join, Node: "n9", Addr: "h:9", Disk: 9, Empty: true, Level: BaseLevel})
		if isRefused := err != nil && strings.Contains(err.Error(), "too old"); isRefused != HasNewFeatures(level) {
			t.Errorf("a join of version 1.2 at level %d: %v", level, err)
		}
	}
}
