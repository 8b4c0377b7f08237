package compaction

// Level 0 holds flushed memtables, newest first, and its SSTables may overlap. Each deeper level is
// one sorted run of SSTables with disjoint user keys, and holds older data than the level above.
// Data goes to the bottom level, L6, first. Levels are added above it as the database grows.
//
// With BaseBytes = 256 MiB and Multiplier = 10, a 100 GiB tree has 90% of its data in the bottom
// level:
//
//	L0   1.0 GiB   16 flushes: 1/12 of the tree, limited to between 1 and 4 times BaseBytes;
//	               less if its SSTables are compressed (Config.Compress)
//	L4   1.0 GiB   the base level, because 92160 MiB / 100 = 922 MiB is less than twice L0
//	L5   9.0 GiB   92160 MiB / 10
//	L6    90 GiB   the bottom level
//
// Level 0 is compacted directly into L4, and the levels in between are empty. The upper levels
// total between one ninth and one fifth of the bottom level, which bounds the space used by
// overwritten versions. When a level exceeds its target, SSTables are merged into the next level.
// Each byte is thus rewritten about once per level, together with the data that it overlaps there.
// With sequential keys, most SSTables change level without being rewritten.
//
// Level 0 is normally kept small, because every read checks each of its SSTables. While there are
// many writes, few reads and ample disk space, write amplification matters more. The engine then
// sets Config.BulkBytes, and these rules for bulk writes apply:
//
//   - Level 0 is compacted only at 32 SSTables or 1 GiB.
//   - Level 0 may overwrite the data below it, which is then garbage. To bound that garbage, it is
//     compacted earlier if it reaches half of the tree. New keys (Config.InsertedBytes) overwrite
//     nothing, so they do not count toward that limit.
//   - Large values are stored outside the tree, in value files (Config.ValueBytes). Level 0 may
//     have as many SSTables as if those values were in the tree.
//   - In a tree of up to 4 GiB, level 0 merges directly into the bottom level, but only as long as
//     no other level has data.
//   - When a load of new keys ends, a small remainder in level 0 is compacted into the normal base
//     level instead of rewriting the bottom level.

// Targets holds the target size of each level for the current amount of data.
type Targets struct {
	// Base is the level that level 0 merges into. The levels between are empty.
	Base int
	// Drain is the first level that is still needed. Levels Base to Drain-1 remain from a time when
	// the tree was larger, and are emptied into deeper levels.
	Drain int
	// Bytes is the target size of each level. It is 0 for the levels between L0 and Base, and for
	// levels being emptied. The entry for the bottom level is only an expected size, because that
	// level is never compacted for its size.
	Bytes [NumLevels]uint64

	// The amounts by which Base and Bytes[0] are higher than they would be without
	// Config.BulkBytes.
	skippedLevels int
	extraL0Bytes  uint64
}

// The table shows the effect of other values for these constants in TestSimulateSizes, for trees of
// 128, 512 and 1500 flushes. Space is the size of the tree relative to its bottom level.
//
//	                     write amplification   space
//	flushes                 128   512  1500     128   512  1500
//	current values          6.0   9.1  12.1    1.20  1.16  1.12
//	maxL0Factor 1           9.1  13.1  15.9    1.13  1.11  1.11
//	maxL0Factor 2           7.4  10.7  14.4    1.11  1.12  1.11
//	maxL0Factor 8           6.0   7.3   9.9    1.20  1.16  1.13    reads check 32 tables
//	l0Divisor 24            8.5   9.1  12.1    1.18  1.15  1.11
//	l0Divisor 6             5.3   9.0  12.1    1.15  1.15  1.12    1.42 with 32 flushes
//	maxBaseFactor 1         7.3   9.1  12.1    1.25  1.16  1.12
//	maxBaseFactor 4         6.0   9.5  12.1    1.19  1.13  1.12
const (
	// l0Divisor sets the L0 target to 1/l0Divisor of the tree. An L0 compaction rewrites the whole
	// base level, so a larger L0 lowers write amplification, but every read checks every L0 table.
	l0Divisor = 12
	// maxL0Factor limits the L0 target, as a multiple of BaseBytes. With the defaults the limit is
	// 16 tables, or 1 GiB. Compressed tables (Config.Compress) reach the count limit first.
	maxL0Factor = 4
	// maxBaseFactor limits the base level's target, as a multiple of the L0 target.
	maxBaseFactor = 2
	// With Config.BulkBytes, L0 merges directly into a bottom level of up to directFactor times the
	// L0 target. If the bottom level is r times as large as L0, that rewrites r bytes per input
	// byte. With an intermediate level, it is about 2 + r/2.
	directFactor = 4
)

// l0TargetBytes returns the target size of L0 in a tree of the given total size.
func (c Config) l0TargetBytes(total uint64) uint64 {
	return min(max(total/l0Divisor, c.BaseBytes), maxL0Factor*c.BaseBytes)
}

// bulkL0Bytes is like l0TargetBytes, but may be larger during bulk writes. The target is then the
// lowest of three limits: the one for garbage (half of the tree, plus the new keys), the one for
// disk space (half of BulkBytes), and the fixed maximum. It is never below the normal target.
func (c Config) bulkL0Bytes(total uint64) uint64 {
	bulk := min(total/2+c.InsertedBytes, c.BulkBytes/2, maxL0Factor*c.BaseBytes)
	return max(c.l0TargetBytes(total), bulk)
}

// Targets sizes the levels from the bottom up (Dong et al., "Optimizing Space Amplification in
// RocksDB", CIDR 2017). The target of the bottom level follows from the data size, and each higher
// level is smaller by a factor of Multiplier. The first level that is at most maxBaseFactor times
// the L0 target becomes the base level, whose target is at least that of L0. With Multiplier 10,
// the upper levels total between one ninth and one fifth of the bottom level, which bounds the
// space used by overwritten entries.
//
// Targets are continuous in the data size: when a level is added on top, the old base level has
// just reached the size that it has as a middle level. Spreading one ratio evenly over all levels
// would also be continuous, but just after a level was added the ratio would be the square root of
// Multiplier, and the upper levels would total 40% of the bottom level.
//
// A level is added as soon as it is needed, but removed only when the data would have to double to
// need it again. This hysteresis keeps data from moving back and forth near a threshold.
func (c Config) Targets(s *Sizes) Targets {
	c = c.WithDefaults()
	total := s.Total()
	bottom := total - total/uint64(c.Multiplier)
	normalL0Bytes := c.l0TargetBytes(total)
	t := Targets{
		Base:  c.baseFor(bottom, normalL0Bytes),
		Drain: c.baseFor(2*bottom, c.l0TargetBytes(2*total)),
	}

	// During bulk writes, L0 is larger, and merges directly into a small bottom level.
	t.Bytes[0] = c.bulkL0Bytes(total)
	t.extraL0Bytes = t.Bytes[0] - normalL0Bytes
	normalBase := t.Base
	if total-s[0] < min(c.BulkBytes, directFactor*t.Bytes[0]) {
		t.Base = bottomLevel
	}

	// L0 cannot skip a level that has data, because newer versions would end up below older ones.
	for i := 1; i < t.Base; i++ {
		if s[i] > 0 {
			t.Base = i
		}
	}
	t.skippedLevels = max(t.Base-normalBase, 0)

	size := bottom
	for i := bottomLevel; i >= t.Base; i-- {
		if i >= t.Drain {
			t.Bytes[i] = max(size, normalL0Bytes)
		}
		size /= uint64(c.Multiplier)
	}
	return t
}

// baseFor returns the base level for the given targets of the bottom level and L0.
func (c Config) baseFor(bottomBytes, l0Bytes uint64) int {
	level := bottomLevel
	for size := bottomBytes; level > 1 && size > maxBaseFactor*l0Bytes; level-- {
		size /= uint64(c.Multiplier)
	}
	return level
}

// l0Trigger returns the number of L0 tables that triggers a compaction: LevelZeroTrigger, scaled
// with the L0 target.
func (c Config) l0Trigger(t *Targets) float64 {
	return float64(c.LevelZeroTrigger) * float64(c.l0SpanBytes(t)) / float64(c.BaseBytes)
}

// l0SpanBytes returns the amount of written data that a full L0 represents, which determines its
// number of tables. That is normally the L0 target. If most data is in value files, the tree and
// its L0 target are small. During bulk writes, the result is therefore at least the target that a
// tree of the size of the value files would have, up to BulkBytes.
func (c Config) l0SpanBytes(t *Targets) uint64 {
	return max(t.Bytes[0], min(c.BulkBytes, c.bulkL0Bytes(c.ValueBytes)))
}

// bulkL0Trigger is like l0Trigger, but up to twice as high during bulk writes. Compressed tables
// would otherwise reach the trigger long before L0 has its target size.
func (c Config) bulkL0Trigger(s *Sizes, t *Targets) float64 {
	span := c.l0SpanBytes(t)

	// Each of the three limits corresponds to one in bulkL0Bytes, and is about twice as high.
	// Without bulk writes, BulkBytes is 0, and the result is span.
	bytes := max(span, min(s.Total()+c.ValueBytes+2*c.InsertedBytes, c.BulkBytes, 2*span))
	return float64(c.LevelZeroTrigger) * float64(bytes) / float64(c.BaseBytes)
}

// Scores returns the compaction score of each level. A level needs compaction if its score is at
// least 1, and a higher score is more urgent. L0 is scored both by its table count, l0Tables,
// because each table slows every read, and by its size, so that a few very large tables are also
// compacted.
func (c Config) Scores(s *Sizes, t *Targets, l0Tables float64) [NumLevels]float64 {
	c = c.WithDefaults()
	var scores [NumLevels]float64
	if l0Tables > 0 {
		scores[0] = max(l0Tables/c.bulkL0Trigger(s, t), float64(s[0])/float64(t.Bytes[0]))
	}
	for i := t.Base; i < bottomLevel; i++ {
		switch {
		case t.Bytes[i] > 0:
			scores[i] = float64(s[i]) / float64(t.Bytes[i])
		case s[i] > 0: // the level is being emptied; see Targets.Drain
			scores[i] = 1 + float64(s[i])/float64(t.Bytes[0])
		}
	}
	return scores
}
