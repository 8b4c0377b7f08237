package kv

import "time"

// Damage describes a corrupt region of a file.
type Damage struct {
	File   string // path of the file
	Offset int64  // byte offset; -1 for the whole file
	Reason string
	Healed bool // repaired by rewriting the data from memory or from a repeated read
}

// ScrubReport is the result of a scrub.
type ScrubReport struct {
	Files   int
	Bytes   int64
	Took    time.Duration
	Found   int      // corrupt regions found
	Healed  int      // corrupt regions repaired
	Damages []Damage // the first 100 corrupt regions
}
