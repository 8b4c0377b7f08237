//go:build !linux

package procs

import "math"

func cpuLimit() float64 { return math.Inf(1) }
