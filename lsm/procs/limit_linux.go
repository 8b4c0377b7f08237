package procs

import (
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// limit is how many processors' time the control groups of the process let it use, and infinite
// without a limit.
func cpuLimit() float64 { return cpuLimitIn("/") }

// limitIn looks below root, which is / but for tests. A group is limited by those around it too. In
// a container the path of the group may begin outside of what is mounted there; the mount is then
// the group itself, and is looked at in any case.
func cpuLimitIn(root string) float64 {
	groups, err := os.ReadFile(filepath.Join(root, "proc/self/cgroup"))
	if err != nil {
		return math.Inf(1)
	}
	least := math.Inf(1)
	for line := range strings.Lines(string(groups)) {
		// 0::/path of version 2, 4:cpu,cpuacct:/path of version 1
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, path, _ := strings.Cut(rest, ":")
		mount, read := filepath.Join(root, "sys/fs/cgroup"), quotaOfVersion2
		if controllers != "" {
			if !strings.Contains(","+controllers+",", ",cpu,") {
				continue
			}
			mount, read = filepath.Join(mount, controllers), quotaOfVersion1
		}
		for at := filepath.Clean("/" + path); ; at = filepath.Dir(at) {
			least = min(least, read(filepath.Join(mount, at)))
			if at == "/" {
				break
			}
		}
	}
	return least
}

// quotaOfVersion2 reads "50000 100000", half a processor, or "max 100000".
func quotaOfVersion2(group string) float64 {
	text, _ := os.ReadFile(filepath.Join(group, "cpu.max"))
	quota, period, _ := strings.Cut(strings.TrimSpace(string(text)), " ")
	return ratio(quota, period)
}

// quotaOfVersion1 reads the same from two files; without a limit the quota is -1.
func quotaOfVersion1(group string) float64 {
	quota, _ := os.ReadFile(filepath.Join(group, "cpu.cfs_quota_us"))
	period, _ := os.ReadFile(filepath.Join(group, "cpu.cfs_period_us"))
	return ratio(strings.TrimSpace(string(quota)), strings.TrimSpace(string(period)))
}

func ratio(quota, period string) float64 {
	q, err := strconv.ParseFloat(quota, 64)
	p, err2 := strconv.ParseFloat(period, 64)
	if err != nil || err2 != nil || q <= 0 || p <= 0 {
		return math.Inf(1)
	}
	return q / p
}
