//go:build race

package main

// The race detector multiplies memory use and run time.
const (
	raceDetector = true

	runners     = 2
	diskRunners = 1
	rssMax      = 1 << 30
)
