package main

import (
	"slices"
	"strings"
)

// row is one line of the table.
type row struct {
	name  string
	title string
	// A cost, such as a latency, is better when lower. The other rows are operations per second.
	cost bool
}

// Row names, as used by --rows and in the JSON output. "Left" rows read the database as the load
// has left it, and "beside" rows run one reader concurrently with one writer.
const (
	rowFillSeq       = "fillseq"
	rowFillRandom    = "fillrandom"
	rowFillQuiet     = "fillrandom-quiet"
	rowFillSystem    = "fillrandom-system"
	rowOverwrite     = "overwrite"
	rowManyWriters   = "writers16"
	rowSyncOne       = "sync1"
	rowSyncSixteen   = "sync16"
	rowSyncMany      = "sync256"
	rowReadLeft      = "readrandom-left"
	rowReadCompact   = "readrandom-compacted"
	rowZipfLeft      = "readzipfian-left"
	rowZipfCompact   = "readzipfian-compacted"
	rowMissLeft      = "readmissing-left"
	rowMissCompact   = "readmissing-compacted"
	rowMissLastLevel = "readmissing-filtered"
	rowSeekLeft      = "seek10-left"
	rowSeekCompact   = "seek10-compacted"
	rowScan          = "scan-compacted"
	rowReverse       = "reverse-compacted"
	rowBesideReads   = "beside-reads"
	rowBesideWrites  = "beside-writes"
	rowBesideLatency = "beside-p99"
	rowBesideTail    = "beside-p99.9"
	rowPacedReads    = "paced-reads"
	rowPacedWrites   = "paced-writes"
	rowPacedLatency  = "paced-p99"
	rowPacedTail     = "paced-p99.9"

	rowBulkLoad    = "bulk-load"
	rowBulkRead    = "bulk-read"
	rowBulkZipf    = "bulk-zipfian"
	rowBulkSeek    = "bulk-seek10"
	rowBulkScan    = "bulk-scan"
	rowBulkReverse = "bulk-reverse"
	rowBulkTables  = "bulk-tables"

	rowTxnOne         = "txn1-system"
	rowTxnSixteen     = "txn16-system"
	rowTxnSyncOne     = "txn1-synced"
	rowTxnSyncSixteen = "txn16-synced"

	// Run only on request, because they take minutes.
	rowSustained = "sustained"
	rowRaftLog   = "raftlog"
	rowRaftPeak  = "raftlog-peak"

	rowLargeLoad      = "large-load"
	rowLargeRead1     = "large-read1"
	rowLargeRead16    = "large-read16"
	rowLargeRead64    = "large-read64"
	rowLargeMultiGet  = "large-multiget"
	rowLargeOverwrite = "large-overwrite"
)

// rows returns the rows that this configuration can produce.
func (c *config) rows() []row {
	if c.Defaults {
		return bulkLines()
	}

	if c.Large {
		lines := []row{
			{rowLargeRead1, "large: readrandom, 1 reader", false},
			{rowLargeRead16, "large: readrandom, 16 readers", false},
			{rowLargeRead64, "large: readrandom, 64 readers", false},
			{rowLargeMultiGet, "large: MultiGet of 64 keys, 1 reader (keys)", false},
		}
		if c.Paged {
			return lines
		}
		load := settledLines(rowLargeLoad, "large: fillrandom")
		return slices.Concat(load, lines, overwriteLines())
	}

	lines := []row{
		{rowFillSeq, "fillseq, 1 writer", false},
		{rowFillRandom, "fillrandom, 1 writer", false},
		{rowFillQuiet, "fillrandom till compaction is quiet", false},
		{rowFillSystem, "fillrandom surviving kill -9", false},
		{rowManyWriters, "fillrandom, 16 writers", false},
		{rowOverwrite, "overwrite, 1 writer", false},
		{rowSyncOne, "synced, 1 writer", false},
		{rowSyncSixteen, "synced, 16 writers", false},
		{rowSyncMany, "synced, 256 writers", false},
		{rowTxnOne, "transactions surviving kill -9, 1 writer", false},
		{rowTxnSixteen, "transactions surviving kill -9, 16 writers", false},
		{rowTxnSyncOne, "transactions, synced, 1 writer", false},
		{rowTxnSyncSixteen, "transactions, synced, 16 writers", false},
		{rowReadLeft, "readrandom, left", false},
		{rowReadCompact, "readrandom, compacted", false},
		{rowZipfLeft, "readzipfian, left", false},
		{rowZipfCompact, "readzipfian, compacted", false},
		{rowMissLeft, "readmissing, left", false},
		{rowMissCompact, "readmissing, compacted", false},
		{rowMissLastLevel, "readmissing, every filter asked", false},
		{rowSeekLeft, "seek + 10 next, left", false},
		{rowSeekCompact, "seek + 10 next, compacted", false},
		{rowScan, "full scan, compacted (pairs)", false},
		{rowReverse, "reverse scan, compacted (pairs)", false},
		{rowBesideReads, "1 reader beside 1 writer: reads", false},
		{rowBesideWrites, "1 reader beside 1 writer: writes", false},
		{rowBesideLatency, "1 reader beside 1 writer: p99", true},
		{rowBesideTail, "1 reader beside 1 writer: p99.9", true},
		{rowPacedReads, "1 reader beside 1 paced writer: reads", false},
		{rowPacedWrites, "1 reader beside 1 paced writer: writes", false},
		{rowPacedLatency, "1 reader beside 1 paced writer: p99", true},
		{rowPacedTail, "1 reader beside 1 paced writer: p99.9", true},
	}

	lines = append(lines, bulkLines()...)
	for _, r := range sustainedRows {
		lines = append(lines, settledLines(r.name, r.title)...)
	}
	return append(lines, raftLines()...)
}

// Suffixes of the costs in settledLines.
const (
	cpuSuffix     = "-cpu"
	processSuffix = "-process"
	deviceSuffix  = "-device"
	storedSuffix  = "-stored"
	tablesSuffix  = "-tables"
)

// settledLines returns a row that is timed until background work has finished, and its costs.
func settledLines(name, title string) []row {
	return []row{
		{name, title + " until compaction finishes", false},
		{name + cpuSuffix, title + ": CPU us per write", true},
		{name + processSuffix, title + ": write amplification, process", true},
		{name + deviceSuffix, title + ": write amplification, device", true},
		{name + storedSuffix, title + ": MB at rest", true},
		{name + tablesSuffix, title + ": MB at rest, data files only", true},
	}
}

func raftLines() []row {
	return append(settledLines(rowRaftLog, "Raft log"), row{rowRaftPeak, "Raft log: peak MB", true})
}

func rowNames(lines []row) (names []string) {
	for _, line := range lines {
		names = append(names, line.name)
	}
	return names
}

// usesDataSize reports whether a row takes its size from --data instead of --keys and --value.
func usesDataSize(name string) bool {
	return strings.HasPrefix(name, rowSustained) || strings.HasPrefix(name, rowRaftLog)
}

// selection is the set of requested rows, given as names or substrings of names.
type selection []string

func (s selection) has(name string) bool {
	if len(s) == 0 {
		return !usesDataSize(name)
	}
	return slices.ContainsFunc(s, func(part string) bool { return strings.Contains(name, part) })
}

// Facts are supplementary measurements, such as sizes and times, that help to explain the rows.
const (
	factSettle      = "settle s"
	factCompact     = "compact s"
	factRSS         = "RSS MB"
	factPeak        = "peak RSS MB"
	factDiskLeft    = "disk MB, left"
	factDiskCompact = "disk MB, compacted"
	factForeign     = "foreign CPU %"
	factCollector   = "GC % of CPU, all"
	factCgoCall     = "ns per cgo call"
)

// Facts of the large overwrite.
const (
	factSteady = "overwrite last/third minute %"
	factSlow   = "overwrites over 50 ms"
	factBlamed = "of these, not for a pause of the machine"
	factPause  = "longest pause of a processor beside them, ms"
)

func facts() []string {
	return []string{
		factRSS, factPeak, factDiskLeft, factDiskCompact, factSettle, factCompact,
		factReadCPU, factReadCalls, factDeviceReads, factDeviceKB, factSwitches,
		factSteady, factSlow, factBlamed, factPause,
		factCgoCall, factCollector, factForeign,
	}
}
