package compaction

import "kvd/lsm/kv"

// Config determines the shape of the LSM tree. Zero fields select the defaults. Sizes as small as
// one byte are accepted, so that a test can build a deep tree from a few kilobytes.
type Config struct {
	// BaseBytes is the size at which L0 is compacted into the base level, and the minimum target
	// size of the base level and the levels below it. That compaction rewrites the whole base
	// level, so a larger L0 lowers write amplification but raises read amplification. In a tree
	// larger than 12 times BaseBytes, the L0 target is 1/12 of the tree, up to four times
	// BaseBytes. The default is 256 MiB, which suits flushes of 64 MiB. With smaller memtables, the
	// engine's default is four of them, but at least four times TableBytes.
	BaseBytes uint64
	// TableBytes is the target size of output tables in the base level. The target grows in
	// proportion to the L0 target and doubles with each deeper level, up to eight times TableBytes.
	// Tables are thus large in the levels that hold most data, and small in those that are
	// rewritten often. The default is 8 MiB, which gives 64 MiB at the bottom of a large tree.
	TableBytes uint64
	// Multiplier is the size ratio between adjacent levels. The default is 10.
	Multiplier int
	// LevelZeroTrigger is the number of L0 tables that triggers a compaction even if L0 is below
	// its target size. In a large tree the trigger is up to four times higher, or eight times with
	// BulkBytes. The default is 4.
	LevelZeroTrigger int
	// Compression is set by the engine from lsm.Options.Compression.
	Compression kv.Compression
	// BulkBytes is set by the engine while there are many writes and few reads, and is otherwise 0.
	// It is the amount of data that the disk has ample space to rewrite at once. L0 then grows to
	// half of the tree or of BulkBytes, whichever is less, but at most to four times BaseBytes.
	BulkBytes uint64
	// ValueBytes is set by the engine to the size of the value files. With BulkBytes, L0 may have
	// as many tables as if the values were in the tree.
	ValueBytes uint64
	// InsertedBytes is set by the engine to the bytes in L0 that overwrite nothing. Compacting them
	// frees no space, so with BulkBytes they do not count toward the limit of half of the tree.
	InsertedBytes uint64
}

const (
	defaultBaseBytes        = 256 << 20
	defaultTableBytes       = 8 << 20
	defaultMultiplier       = 10
	defaultLevelZeroTrigger = 4

	// maxConfigBytes caps configured sizes so that their multiples do not overflow.
	maxConfigBytes = 1 << 50
	// maxTableDoublings bounds the growth of tables with depth: 8 times TableBytes.
	maxTableDoublings = 3
)

// WithDefaults returns c with every unset field set to its default. It is idempotent.
func (c Config) WithDefaults() Config {
	if c.BaseBytes == 0 {
		c.BaseBytes = defaultBaseBytes
	}
	if c.TableBytes == 0 {
		c.TableBytes = defaultTableBytes
	}
	c.BaseBytes = min(c.BaseBytes, maxConfigBytes)
	c.TableBytes = min(c.TableBytes, maxConfigBytes)
	if c.Multiplier < 2 {
		c.Multiplier = defaultMultiplier
	}
	if c.LevelZeroTrigger < 1 {
		c.LevelZeroTrigger = defaultLevelZeroTrigger
	}
	return c
}

// tableBytes returns the target size of output tables in the given level. It does not depend on
// BulkBytes, or each period of bulk writes would begin by joining the existing tables.
func (c Config) tableBytes(t *Targets, level int) uint64 {
	depth := max(level-t.Base+t.skippedLevels, 0) // below the base level without BulkBytes
	size := c.TableBytes << min(depth, maxTableDoublings)
	normalL0Bytes := t.Bytes[0] - t.extraL0Bytes
	grown := uint64(float64(size) * float64(normalL0Bytes) / float64(c.BaseBytes))
	return min(grown, c.TableBytes<<maxTableDoublings)
}
