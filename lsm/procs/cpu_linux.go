package procs

import (
	"syscall"
	"time"
)

// measure is what the process has used so far, without what it has polled for.
func measure() (usage, bool) {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		return usage{}, false
	}
	return usage{
		cpu:    time.Duration(u.Utime.Nano() + u.Stime.Nano() - polled.Load()),
		blocks: int64(u.Inblock),
	}, true
}

// yieldThread offers the processor to other threads. Go's scheduler is not told: it would wake its
// monitor, for what mostly returns at once.
func yieldThread() { _, _, _ = syscall.RawSyscall(syscall.SYS_SCHED_YIELD, 0, 0, 0) }
