//go:build unix

package procs

import (
	"math"
	"syscall"
)

// dataLimit returns the memory that the process can use under its limit on data (ulimit -d).
func dataLimit() float64 {
	var data syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_DATA, &data) != nil {
		return math.Inf(1)
	}

	// This limit counts mapped memory, also where it is unused or has been released, so only two
	// thirds of it count as usable.
	return float64(data.Cur) / 3 * 2
}
