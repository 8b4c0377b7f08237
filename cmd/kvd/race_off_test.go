//go:build !race

package main

const raceDetector = false

// The number of nodes that the process tests run in parallel.
const (
	runners     = 2
	diskRunners = 2
)

// rssMax bounds the memory of a node with a small memtable and a small cache.
const rssMax = 160 << 20
