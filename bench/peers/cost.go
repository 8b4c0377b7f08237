package main

import (
	"fmt"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"kvd/bench"
)

// Facts of the row with 16 readers on a database larger than memory.
const (
	factReadCPU     = "CPU us per read"
	factReadCalls   = "read system calls per read"
	factDeviceReads = "device reads per read"
	factDeviceKB    = "KB from the device per read"
	factSwitches    = "context switches per read"
)

// readCost holds cumulative counters of this process. Only deviceReads includes other programs.
type readCost struct {
	cpu                                       time.Duration
	calls, deviceReads, deviceBytes, switches float64
}

// readCostNow returns the counters, with those of the device that holds dir.
func readCostNow(dir string) readCost {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // the arguments are valid
	return readCost{
		cpu:         processCPU(),
		calls:       number(field("/proc/self/io", "syscr")),
		deviceReads: deviceCounter(dir, statReads),
		deviceBytes: number(field("/proc/self/io", "read_bytes")),
		switches:    float64(u.Nvcsw + u.Nivcsw),
	}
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

// writeCost holds cumulative counters. Only deviceBytes includes other programs.
type writeCost struct {
	cpu                       time.Duration
	processBytes, deviceBytes float64
}

// writeCostNow first flushes dirty pages, so that the device has counted all earlier writes.
func writeCostNow(dir string) writeCost {
	cpu := processCPU()
	syscall.Sync()
	return writeCost{cpu, writtenBytes(), 512 * deviceCounter(dir, statSectorsWritten)}
}

// overheadFiles are parts of the names of logs and reserved space, which would dominate the size of
// a small database.
var overheadFiles = []string{".log", ".wal", ".mem", "LOG", "MANIFEST", "ballast"}

// showSettled waits for the background work that the writes of o caused, and emits the rows of
// settledLines. The costs include s.Rest, so that an engine gains nothing by deferring work.
func (s *session) showSettled(name, dir string, before writeCost, o outcome) {
	used := usedNow()
	o.took += s.settleLarge(dir)
	o.used = o.used.plus(usedNow().minus(used))
	s.showRate(name, o)
	written := writtenBytes()
	time.Sleep(s.Rest)
	if n := writtenBytes() - written; n > 1e6 {
		s.note("%s: wrote another %.0f MB after the timing had ended", name, n/1e6)
		s.settleLarge(dir)
	}

	now := writeCostNow(dir)
	ops := float64(max(o.ops, 1))
	bytes := ops * float64(bench.DefaultKeyBytes+s.ValueBytes)
	s.show(name+cpuSuffix, micros(now.cpu-before.cpu)/ops)
	s.show(name+processSuffix, (now.processBytes-before.processBytes)/bytes)
	s.show(name+deviceSuffix, (now.deviceBytes-before.deviceBytes)/bytes)
	s.show(name+storedSuffix, float64(diskBytes(dir))/1e6)
	s.show(name+tablesSuffix, float64(diskBytes(dir, overheadFiles...))/1e6)
}

// writtenBytes returns the bytes of the page cache that this process has made dirty. It excludes
// pages of files that were deleted before writeback.
func writtenBytes() float64 {
	return number(field("/proc/self/io", "write_bytes")) -
		number(field("/proc/self/io", "cancelled_write_bytes"))
}

// Columns of a block device's stat file.
const statReads, statSectorsWritten = 0, 6

// deviceCounter returns a counter of the block device that holds dir, or 0 if there is none.
func deviceCounter(dir string, column int) float64 {
	var info unix.Stat_t
	if unix.Stat(dir, &info) != nil {
		return 0
	}
	path := fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(info.Dev), unix.Minor(info.Dev))
	if columns := strings.Fields(contents(path)); column < len(columns) {
		return number(columns[column])
	}
	return 0
}

// number parses a decimal number, and returns 0 if s is invalid.
func number(s string) float64 {
	f, _ := strconv.ParseFloat(s, 64)
	return f
}
