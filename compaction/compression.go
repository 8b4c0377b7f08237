package compaction

import (
	"kvd/lsm/kv"
	"kvd/sstable"
)

// Compress reports whether tables of the given level should be compressed in a tree with the given
// sizes. The two bottom levels hold most of the data and are always compressed. Higher levels are
// rewritten soon, and in a small tree compression would be the largest cost of that. Once the tree
// exceeds BaseBytes, all levels are compressed, so that flushes write fewer bytes.
// With kv.NoCompression, no level is compressed.
func (c Config) Compress(s *Sizes, level int) bool {
	if c.Compression == kv.NoCompression {
		return false
	}
	c = c.WithDefaults()
	return level >= bottomLevel-1 || s.Total() > c.BaseBytes
}

// UsesZstd reports whether the compressed tables of the given level use zstd rather than Snappy.
func (c Config) UsesZstd(level int) bool {
	return c.Compression == kv.Zstd || (c.Compression == kv.ZstdBottom && level >= bottomLevel)
}

// wouldShrink reports whether rewriting m into the level would compress it better. It is false
// for a remote table, because the gain does not justify a download.
func (c Config) wouldShrink(s *Sizes, level int, m *sstable.Meta) bool {
	if m.IsRemote() || !c.Compress(s, level) {
		return false
	}
	return m.Raw || (c.UsesZstd(level) && !m.Zstd)
}
