//go:build unix && !linux

package procs

import (
	"math"

	"golang.org/x/sys/unix"
)

// Only Linux has cgroups, so there is no CPU quota and no memory limit of a cgroup here.
func cpuLimit() float64     { return math.Inf(1) }
func cgroupMemory() float64 { return math.Inf(1) }

// machineMemory returns the size of the physical memory in bytes; see [MemoryLimit].
func machineMemory() float64 {
	for _, name := range []string{"hw.memsize", "hw.physmem"} { // macOS, FreeBSD
		if bytes, err := unix.SysctlUint64(name); err == nil {
			return float64(bytes)
		}
	}
	return assumedMemory
}
