package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// cpuPeriod is short, so that a throttled node pauses for much less than any of its timeouts.
const cpuPeriod = 20 * time.Millisecond

// controls are the names of a cgroup's control files and their contents, in the order of writing.
type controls [][2]string

// limitCPU moves x into a new cgroup that gets percent of one core.
func (c *cluster) limitCPU(x *node, percent int) error {
	period := cpuPeriod.Microseconds()
	quota := period * int64(percent) / 100
	members, err := c.newCgroup(x, "cpu", controls{
		{"cpu.cfs_period_us", fmt.Sprint(period)},
		{"cpu.cfs_quota_us", fmt.Sprint(quota)},
	}, controls{{"cpu.max", fmt.Sprint(quota, period)}})
	if err != nil {
		return err
	}
	return os.WriteFile(members, []byte(strconv.Itoa(x.Pid)), 0)
}

// limitDisk moves p into a new cgroup whose reads and writes are each limited to the given MB/s and
// to 3,000 IOPS, like the default volume of a cloud. 0 means no limit.
func (g *group) limitDisk(p *process, megabytes int) error {
	var dir unix.Stat_t
	if err := unix.Stat(g.dir, &dir); err != nil || megabytes == 0 {
		return err
	}

	device := fmt.Sprintf("%d:%d", unix.Major(dir.Dev), unix.Minor(dir.Dev))
	if _, err := os.Stat("/sys/dev/block/" + device + "/partition"); err == nil {
		whole, _ := os.ReadFile("/sys/dev/block/" + device + "/../dev") // only disks have limits
		device = strings.TrimSpace(string(whole))
	}

	bytes := fmt.Sprint(megabytes * 1e6)
	iops := "3000"
	members, err := g.newCgroup(&node{process: p}, "blkio", controls{
		{"blkio.throttle.read_bps_device", device + " " + bytes},
		{"blkio.throttle.write_bps_device", device + " " + bytes},
		{"blkio.throttle.read_iops_device", device + " " + iops},
		{"blkio.throttle.write_iops_device", device + " " + iops},
	}, controls{{"io.max",
		fmt.Sprintf("%s rbps=%s wbps=%[2]s riops=%s wiops=%[3]s", device, bytes, iops)}})

	if err != nil {
		return fmt.Errorf("a disk limit needs a block device and a writable I/O cgroup: %w", err)
	}
	return os.WriteFile(members, []byte(strconv.Itoa(p.Pid)), 0)
}

// limitMemory returns a command that runs cmd in a new cgroup with c.memoryMiB, which includes the
// page cache.
func (c *cluster) limitMemory(x *node, cmd *exec.Cmd) (*exec.Cmd, error) {
	limit := fmt.Sprintf("%dM", c.memoryMiB)
	members, err := c.newCgroup(x, "memory", controls{{"memory.limit_in_bytes", limit}},
		controls{{"memory.max", limit}})
	if err != nil {
		return nil, fmt.Errorf("a memory limit needs a writable memory cgroup: %w", err)
	}
	enter := []string{"-c", `echo $$ >"$0" && exec "$@"`, members}
	return c.command("/bin/sh", append(enter, cmd.Args...)...), nil
}

// newCgroup creates a cgroup for x below that of this process, with the controls of the cgroup
// version in use. It returns the file that lists the members.
func (g *group) newCgroup(x *node, controller string, v1, v2 controls) (string, error) {
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", err
	}

	root, files := "/sys/fs/cgroup/"+controller, v1
	path := regexp.MustCompile(`(?m)^\d+:` + controller + `(?:,\w+)?:(.*)$`).FindSubmatch(own)
	if path == nil {
		root, files = "/sys/fs/cgroup", v2
		path = regexp.MustCompile(`(?m)^0::(.*)$`).FindSubmatch(own)
	}
	if path == nil {
		return "", fmt.Errorf("this process is in no %s cgroup", controller)
	}

	dir, err := os.MkdirTemp(filepath.Join(root, string(path[1])), "clusters")
	if err != nil {
		return "", err
	}

	g.cleanups = append(g.cleanups, func() {
		if x.process != nil {
			x.kill()
		}
		_ = os.Remove(dir)
	})

	for _, file := range files {
		if err := os.WriteFile(filepath.Join(dir, file[0]), []byte(file[1]), 0); err != nil {
			return "", err
		}
	}
	return filepath.Join(dir, "cgroup.procs"), nil
}
