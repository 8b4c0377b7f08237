package compaction

import (
	"bytes"

	"kvd/sstable"
)

// cutter decides where one output table ends and the next begins. It is asked before the first
// version of each user key, so that all versions of a key land in one table.
//
// A table ends when it is full; or at the end of a table of the next level down, if it is at
// least half full, so that compacting it later rewrites whole tables there and none by half; or
// when it overlaps so much of that level that compacting it would cost too much; or at one of
// Job.Cuts.
//
// Without the second rule TestSimulate writes 26 to 28 % more. Ending at three quarters instead
// of half loses a third of that gain; at a quarter it gains another 2 to 5 %, but makes tables
// half the size.
type outputSplitter struct {
	tableBytes   uint64
	grandparents []*sstable.Meta // of the level below the target, not yet passed
	overlap      uint64          // bytes of tables of that level the open output reaches over
	cuts         [][]byte        // those behind the first key of the open output
}

// before reports whether the open output, now of the given size, should end before user.
func (c *outputSplitter) shouldSplitBefore(user []byte, size uint64) bool {
	crossed := false
	for len(c.grandparents) > 0 && bytes.Compare(c.grandparents[0].Largest.User, user) < 0 {
		c.overlap += c.grandparents[0].Bytes
		c.grandparents = c.grandparents[1:]
		crossed = true
	}
	return size >= c.tableBytes || c.reachesCut(user) ||
		crossed && (size >= c.tableBytes/2 || c.overlap >= maxGrandparentTables*c.tableBytes)
}

// opened tells that an output has been started: what was passed before is not under it.
func (c *outputSplitter) onNewOutput(user []byte) {
	for len(c.grandparents) > 0 && bytes.Compare(c.grandparents[0].Largest.User, user) < 0 {
		c.grandparents = c.grandparents[1:]
	}
	c.overlap = 0
	for c.reachesCut(user) {
		c.cuts = c.cuts[1:]
	}
}

// reaches reports whether user is at or behind the next cut.
func (c *outputSplitter) reachesCut(user []byte) bool {
	return len(c.cuts) > 0 && bytes.Compare(c.cuts[0], user) <= 0
}
