package procs

import (
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

// cpuLimit returns the CPU quota of the process's cgroups, in processors, or +Inf if there is none.
func cpuLimit() float64 { return cpuLimitIn("/") }

// cpuLimitIn is cpuLimit for the file system at root, which is "/" except in tests.
func cpuLimitIn(root string) float64 {
	return cgroupLimit(root, "cpu", quotaOfVersion1, quotaOfVersion2)
}

// cgroupMemory returns the memory limit of the process's cgroups, or +Inf if there is none.
func cgroupMemory() float64 { return cgroupMemoryIn("/") }

func cgroupMemoryIn(root string) float64 {
	bytesIn := func(group, file string) float64 {
		text, _ := os.ReadFile(filepath.Join(group, file))
		return ratio(strings.TrimSpace(string(text)), "1") // "max" means no limit
	}
	version1 := func(group string) float64 { return bytesIn(group, "memory.limit_in_bytes") }
	version2 := func(group string) float64 {
		return min(bytesIn(group, "memory.max"), bytesIn(group, "memory.high"))
	}
	return cgroupLimit(root, "memory", version1, version2)
}

func machineMemory() float64 {
	var info syscall.Sysinfo_t
	if syscall.Sysinfo(&info) != nil {
		return assumedMemory
	}
	return float64(info.Totalram) * float64(info.Unit)
}

// cgroupLimit reads the limit of a controller with the function for its version of cgroups. A
// cgroup is also limited by its ancestors, so it returns the minimum along the path. In a
// container, the cgroup's path may not exist below the mount point. The mount point is then the
// cgroup itself, and it is always checked.
func cgroupLimit(root, controller string, version1, version2 func(group string) float64) float64 {
	groups, err := os.ReadFile(filepath.Join(root, "proc/self/cgroup"))
	if err != nil {
		return math.Inf(1)
	}

	limit := math.Inf(1)
	for line := range strings.Lines(string(groups)) {
		// A line is "0::/path" in cgroup v2, and "4:cpu,cpuacct:/path" in cgroup v1.
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, path, _ := strings.Cut(rest, ":")
		mounts := []string{""}
		read := version2
		if controllers != "" {
			names := strings.Split(controllers, ",")
			if !slices.Contains(names, controller) {
				continue
			}
			// The name of a mount point is only a convention. It is that of one of the
			// controllers, or of all of them.
			mounts = append(names, controllers)
			read = version1
		}

		for at := filepath.Clean("/" + path); ; at = filepath.Dir(at) {
			for _, mount := range mounts {
				limit = min(limit, read(filepath.Join(root, "sys/fs/cgroup", mount, at)))
			}
			if at == "/" {
				break
			}
		}
	}

	return limit
}

// quotaOfVersion2 parses cpu.max, where "50000 100000" means half a processor and "max 100000"
// means no limit.
func quotaOfVersion2(group string) float64 {
	text, _ := os.ReadFile(filepath.Join(group, "cpu.max"))
	quota, period, _ := strings.Cut(strings.TrimSpace(string(text)), " ")
	return ratio(quota, period)
}

// quotaOfVersion1 reads the quota and the period from separate files. A quota of -1 means no limit.
func quotaOfVersion1(group string) float64 {
	quota, _ := os.ReadFile(filepath.Join(group, "cpu.cfs_quota_us"))
	period, _ := os.ReadFile(filepath.Join(group, "cpu.cfs_period_us"))
	return ratio(strings.TrimSpace(string(quota)), strings.TrimSpace(string(period)))
}

// ratio divides two decimal numbers. It returns +Inf, for no limit, unless both are positive.
func ratio(quota, period string) float64 {
	q, err := strconv.ParseFloat(quota, 64)
	p, err2 := strconv.ParseFloat(period, 64)
	if err != nil || err2 != nil || q <= 0 || p <= 0 {
		return math.Inf(1)
	}
	return q / p
}
