// Package scrubplan computes how fast the background scrub must read so that every file is verified
// within one period of its previous scrub. It contains only pure functions of file sizes and times.
// Package lsm lists the files, reads them and sleeps between the reads.
package scrubplan

import "time"

// MinShare is the minimum number of times per period that the plan is recomputed. An overdue file
// is scheduled as if it had 1/MinShare of a period left.
const MinShare = 64

// File is a file to scrub.
type File struct {
	Bytes int64         // estimated size
	Read  time.Duration // when it was last scrubbed, or created
}

// Rate returns the lowest rate, in bytes per second, at which each of files, read in order, is
// finished within one period of its last scrub (earliest deadline first; Liu and Layland, 1973).
// The total size divided by the period would be too slow for a file whose neighbors have been
// deleted. extraBytes is added to the bytes to read. It is negative if part of the first file has
// been read.
func Rate(files []File, extraBytes int64, now, period time.Duration) float64 {
	rate := 0.0
	sum := extraBytes
	for _, f := range files {
		sum += f.Bytes
		left := max(f.Read+period-now, period/MinShare, 1)
		rate = max(rate, float64(max(sum, 1))/left.Seconds())
	}
	return rate
}

// Pause returns how long it takes to read the given bytes at rate.
func Pause(bytes, rate float64) time.Duration {
	return time.Duration(min(bytes/max(rate, 1e-9), float64(1<<32)) * float64(time.Second))
}
