package procs

import (
	"math"
	"os"
	"path/filepath"
	"testing"
)

func TestLimit(t *testing.T) {
	for name, c := range map[string]struct {
		groups string
		files  map[string]string // below sys/fs/cgroup
		want   float64
	}{
		"none": {"0::/\n", nil, math.Inf(1)},
		"a service and the slice around it": {"0::/system.slice/kvd.service\n", map[string]string{
			"system.slice/kvd.service/cpu.max": "150000 100000\n",
			"system.slice/cpu.max":             "max 100000\n",
		}, 1.5},
		"a slice around a service": {"0::/system.slice/kvd.service\n", map[string]string{
			"system.slice/kvd.service/cpu.max": "max 100000\n",
			"system.slice/cpu.max":             "50000 100000\n",
		}, 0.5},
		"a container that sees where it is from outside": {"0::/../../pod/1234\n", map[string]string{
			"cpu.max": "25000 100000\n",
		}, 0.25},
		"version 1": {"4:cpu,cpuacct:/docker/12\n3:cpuset:/\n0::/\n", map[string]string{
			"cpu,cpuacct/cpu.cfs_quota_us":  "300000\n",
			"cpu,cpuacct/cpu.cfs_period_us": "100000\n",
		}, 3},
		"version 1 mounted under one controller's name": {"4:cpuacct,cpu:/docker/12\n", map[string]string{
			"cpu/cpu.cfs_quota_us": "50000\n", "cpu/cpu.cfs_period_us": "100000\n",
		}, 0.5},
		"version 1 without a limit": {"4:cpu:/\n", map[string]string{
			"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n",
		}, math.Inf(1)},
		"what nobody understands": {"4:cpu\n::\n\n0::x", map[string]string{
			"cpu.max": "a lot", "x/cpu.max": "",
		}, math.Inf(1)},
	} {
		t.Run(name, func(t *testing.T) {
			root := t.TempDir()
			writeFile(t, filepath.Join(root, "proc/self/cgroup"), c.groups)
			for name, text := range c.files {
				writeFile(t, filepath.Join(root, "sys/fs/cgroup", name), text)
			}
			if got := cpuLimitIn(root); got != c.want {
				t.Errorf("%g processors, want %g", got, c.want)
			}
		})
	}
	if got := cpuLimitIn(t.TempDir()); !math.IsInf(got, 1) {
		t.Errorf("%g processors where there are no groups", got)
	}
}

func TestMemoryLimitOfCgroups(t *testing.T) {
	for want, files := range map[float64]map[string]string{
		math.Inf(1): {"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": "max\n"},
		1 << 28: {"proc/self/cgroup": "0::/pod/kvd\n", "sys/fs/cgroup/pod/memory.max": "268435456\n",
			"sys/fs/cgroup/pod/kvd/memory.max": "max\n"},
		1 << 29: {"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.high": "536870912\n"},
		1 << 30: {"proc/self/cgroup": "4:memory:/docker/12\n1:cpu:/\n0::/\n",
			"sys/fs/cgroup/memory/memory.limit_in_bytes": "1073741824\n"},
	} {
		root := t.TempDir()
		for name, text := range files {
			writeFile(t, filepath.Join(root, name), text)
		}
		if got := cgroupMemoryIn(root); got != want {
			t.Errorf("%g bytes, want %g, with %q", got, want, files)
		}
	}
}

func writeFile(t *testing.T, name, text string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(name, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}
