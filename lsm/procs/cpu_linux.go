package procs

import (
	"syscall"
	"time"
)

// measure returns the resource usage of the process so far, excluding CPU time reported to Polled.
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

// yieldThread yields the CPU to other threads. It uses a raw system call because a regular one
// would wake the runtime's sysmon thread, for a call that usually returns immediately.
func yieldThread() { _, _, _ = syscall.RawSyscall(syscall.SYS_SCHED_YIELD, 0, 0, 0) }
