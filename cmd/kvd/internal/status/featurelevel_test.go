package status

import (
	"strings"
	"testing"

	"kvd/replication"
	"kvd/replication/ring"
	"kvd/replication/wire"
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
		{replication.Ring{Epoch: 2, Level: 9, MaxLevel: new(uint64(9))}, "06f193e9", "held at 9"},
		{replication.Ring{Epoch: 2, Level: 10, MaxLevel: new(uint64(10))}, "4d3ed20f", "held at 10"},
		{replication.Ring{Epoch: 2, Level: ring.Features + 1}, "", "to any released version"},
	} {
		v := &Cluster{Ring: &c.ring}
		if f := v.featureLevel(); f.OldestVersion != c.oldest || !strings.HasSuffix(f.String(), c.outlook) {
			t.Errorf("level %d in epoch %d: %s", c.ring.Level, c.ring.Epoch, f)
		}
	}
}

func TestDowngradeDependsOnStorageFormats(t *testing.T) {
	for _, c := range []struct {
		level        uint64
		format       int
		oldest, text string
	}{
		{0, 3, "ac710e0", "for version 0.1, first convert the storage format of n2 "},
		{3, 4, "ac710e0", "is possible to version 0.2"},
		{3, 5, "9e9e5509", "for version 0.2, first convert"},
		{7, 5, "9e9e5509", "is possible to version 0.3"},
		{7, 6, "06f193e9", "for version 0.3, first convert"},
		{7, 8, "06f193e9", "for version 0.3, first convert"},
		{9, 9, "", "not possible"},
		{9, 8, "06f193e9", "is possible to version 0.4,"},
		{10, 8, "4d3ed20f", "is possible to version 0.5,"},
		{7, 0, "9e9e5509", "to version 0.3 depends on the unknown storage format of n2;"},
	} {
		v := &Cluster{Nodes: map[ring.NodeID]*Node{"n1": {}, "n2": {}},
			Ring: &wire.Ring{Epoch: 1, Level: c.level, Members: []wire.RingMember{{ID: "n1"}, {ID: "n2"}}}}
		v.Nodes["n1"].Engine.Format = 1
		v.Nodes["n2"].Engine.Format = c.format
		if f := v.featureLevel(); f.OldestVersion != c.oldest || !strings.Contains(f.String(), c.text) {
			t.Errorf("level %d, format %d: %s", c.level, c.format, f)
		}
		delete(v.Nodes, "n1")
		if f := v.featureLevel(); strings.Contains(f.String(), "is possible") {
			t.Errorf("while a member is down: %s", f)
		}
	}
}

func TestNewClusterDoesNotSpeakOfADowngrade(t *testing.T) {
	for name, c := range map[string]struct {
		ring         wire.Ring
		otherVersion string
		want         bool
	}{
		"new":                {wire.Ring{Level: ring.Transactions}, "1.2", false},
		"new, with a cache":  {wire.Ring{Level: ring.LRUCaches}, "1.2", false},
		"during an upgrade":  {wire.Ring{Level: ring.Transactions}, "1.1", true},
		"with a held level":  {wire.Ring{Level: ring.Caches, MaxLevel: new(uint64(ring.Caches))}, "1.2", true},
		"upgraded, from 0.2": {wire.Ring{Level: ring.Linearizable}, "1.2", true},
	} {
		v := &Cluster{Ring: &c.ring, Nodes: map[ring.NodeID]*Node{"n1": {}, "n2": {}}}
		v.Nodes["n1"].Version = "1.2"
		v.Nodes["n2"].Version = c.otherVersion
		if f := v.featureLevel(); f.IsRelevant != c.want || f.OldestVersion == "" {
			t.Errorf("%s: %+v", name, *f)
		}
	}
}
