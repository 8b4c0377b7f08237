package bench

import (
	"syscall"
	"time"
)

// sleep sleeps precisely. On an idle machine nanosleep wakes about 60 µs late, but time.Sleep up to
// 1 ms late, which the open loop would count as latency of the store.
func sleep(d time.Duration) {
	t := syscall.NsecToTimespec(int64(d))
	_ = syscall.Nanosleep(&t, nil) // after EINTR the caller is only slightly early
}
