//go:build !linux

package procs

// measure reports false, because resource usage is measured only on Linux. [Follow] then returns at
// once, and leaves GOMAXPROCS alone.
func measure() (usage, bool) { return usage{}, false }
