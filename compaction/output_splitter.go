package compaction

import (
	"bytes"

	"kvd/sstable"
)

// outputSplitter decides where one output table ends and the next begins. It is consulted only
// before the first version of a user key, so all versions of a key are in one table.
//
// An output ends:
//
//   - when it reaches the target size;
//   - at the end of a grandparent (a table of the level below the target), if the output is at
//     least half full, so that compacting it later does not rewrite grandparents that it only
//     partly overlaps;
//   - when it overlaps so many grandparent bytes that compacting it would be too expensive;
//   - at a key in Job.Cuts.
//
// Without the second rule, TestSimulate writes 26 to 28% more. A threshold of three quarters loses
// a third of that gain. A threshold of one quarter gains another 2 to 5%, but halves the table
// size.
type outputSplitter struct {
	tableBytes   uint64
	grandparents []*sstable.Meta // remaining tables of the level below the target
	overlap      uint64          // grandparent bytes that the open output overlaps
	cuts         [][]byte        // the Job.Cuts after the first key of the open output
}

// shouldSplitBefore reports whether the open output, which has the given size, should end before
// user.
func (c *outputSplitter) shouldSplitBefore(user []byte, size uint64) bool {
	passedGrandparent := false
	for len(c.grandparents) > 0 && bytes.Compare(c.grandparents[0].Largest.User, user) < 0 {
		c.overlap += c.grandparents[0].Bytes
		c.grandparents = c.grandparents[1:]
		passedGrandparent = true
	}

	if size >= c.tableBytes || c.reachesCut(user) {
		return true
	}
	return passedGrandparent &&
		(size >= c.tableBytes/2 || c.overlap >= maxGrandparentTables*c.tableBytes)
}

// onNewOutput starts an output at user. Grandparents and cuts before user do not count toward it.
func (c *outputSplitter) onNewOutput(user []byte) {
	for len(c.grandparents) > 0 && bytes.Compare(c.grandparents[0].Largest.User, user) < 0 {
		c.grandparents = c.grandparents[1:]
	}
	c.overlap = 0
	for c.reachesCut(user) {
		c.cuts = c.cuts[1:]
	}
}

// reachesCut reports whether user is at or after the next cut.
func (c *outputSplitter) reachesCut(user []byte) bool {
	return len(c.cuts) > 0 && bytes.Compare(c.cuts[0], user) <= 0
}
