package procs

import (
	"math"
	"unsafe"

	"golang.org/x/sys/windows"
)

// Windows has neither cgroups nor ulimit -d, so these limits are infinite; see [MemoryLimit].
func cpuLimit() float64     { return math.Inf(1) }
func cgroupMemory() float64 { return math.Inf(1) }
func dataLimit() float64    { return math.Inf(1) }

var globalMemoryStatus = windows.NewLazySystemDLL("kernel32.dll").NewProc("GlobalMemoryStatusEx")

// machineMemory returns the size of the physical memory in bytes.
func machineMemory() float64 {
	var status struct { // MEMORYSTATUSEX
		length, _     uint32
		totalPhysical uint64
		_             [6]uint64
	}
	status.length = uint32(unsafe.Sizeof(status))
	if ok, _, _ := globalMemoryStatus.Call(uintptr(unsafe.Pointer(&status))); ok == 0 {
		return assumedMemory
	}
	return float64(status.totalPhysical)
}
