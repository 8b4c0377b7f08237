package main

import (
	"fmt"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Facts of the row with 16 readers on a database larger than memory.
const (
	factReadCPU     = "CPU us per read"
	factReadCalls   = "read system calls per read"
	factDeviceReads = "device reads per read"
	factDeviceKB    = "KB from the device per read"
	factSwitches    = "context switches per read"
)

// readCost holds cumulative counters of this process and its reaped children, so that it measures
// db_bench like the linked engines. Only deviceReads includes other programs.
type readCost struct {
	cpu                                       time.Duration
	calls, deviceReads, deviceBytes, switches float64
}

// readCostNow returns the counters, with those of the device that holds dir.
func readCostNow(dir string) readCost {
	c := readCost{
		calls:       number(field("/proc/self/io", "syscr")),
		deviceBytes: number(field("/proc/self/io", "read_bytes")),
	}
	for _, who := range []int{syscall.RUSAGE_SELF, syscall.RUSAGE_CHILDREN} {
		var u syscall.Rusage
		if syscall.Getrusage(who, &u) == nil {
			c.cpu += time.Duration(u.Utime.Nano() + u.Stime.Nano())
			c.switches += float64(u.Nvcsw + u.Nivcsw)
		}
	}
	var info unix.Stat_t
	if unix.Stat(dir, &info) == nil {
		stat := contents(fmt.Sprintf("/sys/dev/block/%d:%d/stat",
			unix.Major(info.Dev), unix.Minor(info.Dev)))
		reads, _, _ := strings.Cut(strings.TrimSpace(stat), " ")
		c.deviceReads = number(reads)
	}
	return c
}

// showReadCost reports the growth of the counters since before, per read.
func (s *session) showReadCost(dir string, before readCost, reads float64) {
	now := readCostNow(dir)
	s.fact(factReadCPU, micros(now.cpu-before.cpu)/reads)
	s.fact(factReadCalls, (now.calls-before.calls)/reads)
	s.fact(factDeviceReads, (now.deviceReads-before.deviceReads)/reads)
	s.fact(factDeviceKB, (now.deviceBytes-before.deviceBytes)/1e3/reads)
	s.fact(factSwitches, (now.switches-before.switches)/reads)
}
