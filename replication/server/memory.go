package server

import (
	"cmp"

	"kvd/lsm"
	"kvd/lsm/procs"
)

const (
	// MinMemory is the least memory in which a node runs.
	MinMemory = 128 << 20
	// minHeapBytes is the least memory that a node needs besides its memtables and block cache.
	minHeapBytes = 96 << 20
	// defaultEngineBytes is the engine's own default for a memtable and for the block cache. Larger
	// memtables would lengthen the recovery after a crash.
	defaultEngineBytes = 64 << 20
	// ampleRequestBytes is a budget that admits the largest request: a batch that replaces 1,000
	// values of 2 MiB, for which half of the budget is available.
	ampleRequestBytes = 4 << 30
	mib               = 1 << 20
)

// MemoryPlan says how a node divides its memory.
type MemoryPlan struct {
	Total    int64 // Config.Memory, or the limit of the process
	Memtable int64 // one memtable
	Cache    int64 // the block cache
	Engine   int64 // all memtables and the block cache, which are outside the Go heap
	Indexes  int64 // the filters and indexes of SSTables
	// Requests is the budget for the requests and responses of all protocols. It leaves space for
	// garbage, connections, compactions, and the filters and indexes of SSTables.
	Requests int64
}

// MemoryPlan returns how a node with this configuration divides its memory.
func (c Config) MemoryPlan() MemoryPlan {
	if c.Memory == 0 { // the program that embeds the node may need most of the process's memory
		return planMemory(max(procs.MemoryLimit(), MinMemory), c.Engine)
	}
	return planMemory(c.Memory, c.Engine).withLargerEngine(c.Engine)
}

// planMemory divides total bytes. It keeps any size that is set in the engine options, even if that
// does not fit.
func planMemory(total int64, engine lsm.Options) MemoryPlan {
	p := MemoryPlan{Total: total, Indexes: cmp.Or(engine.IndexBytes, indexBytes(total))}
	p.Memtable = cmp.Or(engine.MemtableBytes, min(total/32/mib*mib, defaultEngineBytes))
	p.Cache = max(cmp.Or(engine.CacheBytes, min(total/16/mib*mib, defaultEngineBytes)), 0)
	p.Engine = p.engineBytes()
	// Requests get two fifths of what the engine leaves; see MemoryPlan.Requests for the rest. At
	// least a quarter of the total counts as left, because oversized memtables rarely fill, and
	// must not reduce a large machine to the smallest budget.
	p.Requests = max(total-p.Engine, total/4, minHeapBytes) / 5 * 2
	return p
}

// engineBytes returns the memory of the memtables and the cache. The memtables take up to five
// times the size of one, plus an eighth; see lsm.Options.MemtableBytes.
func (p MemoryPlan) engineBytes() int64 { return 5*(p.Memtable+p.Memtable/8) + p.Cache }

// withLargerEngine gives the memory that requests do not need to the memtables and then to the
// block cache, unless engine sets their sizes. The cache gets at most a quarter of the total,
// because the page cache holds the same blocks compressed, and can be reclaimed.
func (p MemoryPlan) withLargerEngine(engine lsm.Options) MemoryPlan {
	if engine.MemtableBytes == 0 {
		each := p.spareBytes(engine) / 5 * 8 / 9 // the inverse of engineBytes
		p.Memtable = min(p.Memtable+each/mib*mib, defaultEngineBytes)
	}
	if engine.CacheBytes == 0 {
		p.Requests = min(p.Requests, max(ampleRequestBytes, p.Total/8))
		p.Cache = min(p.Cache+p.spareBytes(engine), p.Total/4) / mib * mib
	}
	p.Engine = p.engineBytes()
	return p
}

// spareBytes returns the memory that remains while the engine, the filters and indexes, and the
// requests are all at their limits. Requests count one and a half times, to include their garbage.
func (p MemoryPlan) spareBytes(engine lsm.Options) int64 {
	system := 12*mib + p.Total/16 // the program's code, socket buffers and dirty pages
	indexes := max(engine.IndexBytes, indexBytes(p.Total))
	return max(p.Total-p.engineBytes()-max(p.Requests/2*3+indexes+system, minHeapBytes), 0)
}

// indexBytes returns the default limit on the filters and indexes in memory.
func indexBytes(total int64) int64 { return max(total-minHeapBytes, 1<<20) / 6 }

// tableBytes returns the default compaction.Config.TableBytes. It is below the engine's 8 MiB on a
// small node, because a compaction holds up to 16 bytes for each key of the SSTable that it writes.
func tableBytes(total int64) uint64 {
	return uint64(min(max((total-minHeapBytes)/24, 2*mib), 8*mib))
}

// Fits reports whether the memtables and the block cache leave enough memory for the rest.
func (p MemoryPlan) Fits() bool { return p.Engine+minHeapBytes <= p.Total }

// checkMemory rejects a Config.Memory that is too small. If that is not set, the node uses the
// limit of the process. Large memtables are then the operator's choice, and applyMemory only warns
// of them.
func (s *settings) checkMemory() error {
	if s.Memory == 0 {
		return nil
	}
	if s.Memory < MinMemory {
		return configErrorf("--memory must be at least %dMiB", MinMemory>>20)
	}
	if p := s.MemoryPlan(); !p.Fits() {
		return configErrorf("the memtables and the block cache take up to %d MiB of the %d MiB of "+
			"--memory, and the node needs %d MiB besides; lower --memtable or --cache, or raise "+
			"--memory", p.Engine>>20, p.Total>>20, minHeapBytes>>20)
	}
	return nil
}

// applyMemory sizes the engine, and returns the size of the request budget.
func (s *settings) applyMemory() int64 {
	p := s.MemoryPlan()
	s.Engine.MemtableBytes = p.Memtable
	s.Engine.CacheBytes = cmp.Or(s.Engine.CacheBytes, p.Cache)
	s.Engine.IndexBytes = p.Indexes
	s.Engine.Compaction.TableBytes = cmp.Or(s.Engine.Compaction.TableBytes, tableBytes(p.Total))
	if !p.Fits() {
		s.Logger.Warn("the memtables and the block cache can exhaust the memory of the process; "+
			"lower --memtable or --cache", "engine_bytes", p.Engine, "memory_bytes", p.Total)
	}
	return p.Requests
}
