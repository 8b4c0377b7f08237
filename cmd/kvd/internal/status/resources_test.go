package status

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/lsm"
)

func TestResourceIssues(t *testing.T) {
	const gb = 1_000_000_000
	for name, c := range map[string]struct {
		change func(s *Node)
		want   string // part of the only issue; empty if there is none
	}{
		"ample resources":       {func(*Node) {}, ""},
		"a burst of writes":     {func(s *Node) { s.Engine.Disk.GrowthBytesPerSecond = 1e9 }, ""},
		"a small, empty volume": {func(s *Node) { setDisk(s, gb/10, 0, gb/20, 0) }, ""},
		"slow growth":           {func(s *Node) { setDisk(s, 100*gb, 60*gb, 36*gb, 1e3) }, ""},
		"fast growth":           {func(s *Node) { setDisk(s, 100*gb, 60*gb, 36*gb, 2e6) }, "full in about 5 hours"},
		"little space":          {func(s *Node) { setDisk(s, 100*gb, 90*gb, 5*gb, 0) }, "free for"},
		"full": {func(s *Node) {
			setDisk(s, 100*gb, 95*gb, 0, 0)
			s.Engine.Disk.IsFull, s.Engine.State = true, "disk full"
		}, "delete data"},
		"stalled": {func(s *Node) {
			s.Engine.Disk.Stalled, s.Engine.Disk.StalledOp = 7*time.Second, "sync 000012.wal"
		}, "the disk of the node is stalled (sync 000012.wal"},
		"large indexes":       {func(s *Node) { s.Engine.Cache.PinnedBytes = gb / 2 }, "raise --memory"},
		"refused for memory":  {func(s *Node) { s.Resources.Recent.Memory = 3 }, "refused 3 requests"},
		"refused connections": {func(s *Node) { s.Resources.Recent.Connections = 1 }, "ulimit -n"},
		"all connections":     {func(s *Node) { s.Resources.Connections.Open = 100 }, "limit of 100 TCP"},
		"overload":            {func(s *Node) { s.Resources.Recent.Overload = 9 }, "overloaded"},
	} {
		s := &Node{Resources: &Resources{MemoryLimitBytes: gb}}
		s.Engine.State, s.Resources.Connections.Limit = healthyText, 100
		setDisk(s, 100*gb, gb, 90*gb, 0)
		c.change(s)
		issues := s.Issues(time.Now())
		if len(issues) != min(len(c.want), 1) || !strings.Contains(fmt.Sprint(issues), c.want) {
			t.Errorf("%s: %q, want %q", name, issues, c.want)
		}
		if name == "stalled" && !strings.Contains(fmt.Sprint(s.Readiness()), "false disk stalled") {
			t.Errorf("a node with a stalled disk is ready: %v", s.Readiness())
		}
	}
}

func setDisk(s *Node, capacity, used, available int64, growth float64) {
	s.Engine.Levels[6].Bytes = uint64(used)
	s.Engine.Disk = lsm.DiskMetrics{CapacityBytes: capacity, FreeBytes: capacity - used,
		AvailableBytes: available, GrowthBytesPerSecond: growth}
}

func TestEmptyNodeDoesNotPredictFullDisk(t *testing.T) {
	const gb = 1_000_000_000
	for name, c := range map[string]struct {
		used, available        int64
		hasForecast, isWarning bool
	}{
		"empty":                       {0, 60 * gb, false, false},
		"a few keys":                  {1e6, 60 * gb, false, false},
		"empty on a crowded disk":     {0, gb, false, true},
		"the start of a bulk load":    {gb, 60 * gb, true, false},
		"filling its disk":            {60 * gb, 36 * gb, true, true},
		"another program fills it up": {gb / 10, gb, true, true},
	} {
		s := &Node{}
		setDisk(s, 100*gb, c.used, c.available, 2e6)
		text, issues := s.Usages(func(int64) string { return "" })[0].Text, s.resourceIssues()
		if strings.Contains(text, "full in") != c.hasForecast || (len(issues) > 0) != c.isWarning {
			t.Errorf("%s: %q, issues %q", name, text, issues)
		}
	}
}
