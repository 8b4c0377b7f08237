package lsm

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"sync/atomic"

	"kvd/lsm/internal/manifest"
	"kvd/sstable"
)

// indexBalancer decides which SSTables keep their filter and index in memory, if Options.IndexBytes
// does not suffice for all. The others are paged: they read those parts through the block cache.
//
// Each SSTable counts a random sample of its reads. A round ranks the local SSTables by reads per
// byte of filter and index, and gives the memory to the highest. Only reads of paged SSTables start
// a round, so the balancer costs nothing while the memory suffices or the database is idle.
//
// A version (see the type version) is the set of SSTables at one time. Successive versions have
// increasing generations, and table.since is the generation of the first one that lists an SSTable.
type indexBalancer struct {
	// isShort enables sampling. It is set when an SSTable is opened as paged for lack of memory,
	// and is never cleared.
	isShort    atomic.Bool
	pagedReads atomic.Int64 // samples since the last round; a round starts at roundSamples
	generation uint64       // of the version that the last round examined
}

const (
	readsPerSample = 16 // on average, one in this many reads is counted
	// A round waits for this many samples, plus one for each SSTable that it has to examine.
	roundSamples = 32
	// An SSTable in memory is ranked with residentFactor * (samples + residentSamples), so that
	// sampling noise does not exchange SSTables that are read equally often.
	residentFactor, residentSamples = 4, 2
	// Unless everything fits, 1/indexHeadroom of the limit is left for new SSTables.
	indexHeadroom = 8
	// A paged SSTable keeps about 1/pagedFraction of its filter and index in memory.
	pagedFraction = 100
)

// noteRead records a lookup or a seek in t. It never blocks.
func (t *table) noteRead() {
	if t.db.indexes.isShort.Load() {
		t.sampleRead()
	}
}

func (t *table) sampleRead() {
	if t.remote != nil || rand.Uint32()%readsPerSample != 0 {
		return
	}
	t.samples.Add(1)
	b := &t.db.indexes
	if _, isPaged := t.reader.Load().IndexBytes(); isPaged && b.pagedReads.Add(1) == roundSamples {
		go b.runRound(t.db)
	}
}

// indexClaim is the claim of an SSTable to memory.
type indexClaim struct {
	table   *table
	bytes   int64
	isPaged bool
	rank    float64
}

// claims returns the claims of the SSTables of v, highest rank first, and the memory that is
// available to them. It halves the samples, so that the ranks follow the workload.
func (b *indexBalancer) claims(v *version, limit int64) (claims []indexClaim, available int64) {
	available = limit
	total := int64(0)
	for _, t := range slices.Concat(v.tables[:]...) {
		r := t.readerIfOpen()
		if r == nil {
			continue
		}

		bytes, isPaged := r.IndexBytes()
		total += bytes
		samples := t.samples.Load()
		t.samples.Store(samples / 2)
		if !isPaged {
			samples = residentFactor * (samples + residentSamples)
		}

		// Some SSTables keep their state without a rank. One that is newer than the last round has
		// had no time to be read, and a corrupt one needs its index for the repair.
		isNewInMemory := !isPaged && t.since > b.generation
		isExempt := t.remote != nil || t.sawCorruption.Load() || isNewInMemory
		if isExempt && !isPaged {
			available -= bytes
		} else if !isExempt && samples > 0 {
			rank := float64(samples) / float64(bytes)
			claims = append(claims, indexClaim{t, bytes, isPaged, rank})
		}
	}

	if total > limit {
		available -= limit/indexHeadroom + total/pagedFraction
	}

	b.generation = v.generation
	slices.SortFunc(claims, func(a, b indexClaim) int { return cmp.Compare(b.rank, a.rank) })
	return claims, available
}

// runRound reopens the SSTables that must gain or lose their memory. An old reader keeps its memory
// until no version uses it, and runRound never exceeds the limit. The memory that one round
// releases is therefore used only by a later round.
func (b *indexBalancer) runRound(db *DB) {
	if db.beginCall() != nil {
		return
	}
	defer db.endCall()

	s := db.acquireTables()
	defer db.releaseState(s)
	// The negative count delays the next round by one sample per SSTable; see roundSamples.
	defer b.pagedReads.Store(-int64(len(slices.Concat(s.version.tables[:]...))))

	claims, available := b.claims(s.version, db.opts.IndexBytes)
	readers := make(map[*table]*sstable.Reader)
	for _, c := range claims {
		// limit is the argument of Reopen, which pages the new reader if its filter and index would
		// take the total memory above that many bytes. A limit of 0 therefore always pages it.
		fits := c.bytes <= available
		limit := int64(0)
		if fits {
			available -= c.bytes
			limit = db.opts.IndexBytes
		}

		// PinnedBytes is the memory that all open readers take now, including retired ones.
		loads := fits && c.isPaged && db.cache.Metrics().PinnedBytes+c.bytes <= limit
		unloads := !fits && !c.isPaged
		if (!loads && !unloads) || db.ctx.Err() != nil {
			continue
		}

		db.mu.Lock()
		isBusy := db.busy[c.table.meta.Num]
		db.mu.Unlock()

		if isBusy {
			continue // replaceReaders would discard the new reader
		}

		// After an error, the old reader stays. A lookup or the scrubber reports the cause.
		if r, err := c.table.reader.Load().Reopen(limit); err == nil {
			readers[c.table] = r
		}
	}

	if len(readers) > 0 {
		db.replaceReaders(readers)
	}
}

// replaceReaders gives SSTables new readers. Every existing version (see version) may still use the
// old readers, so it starts a new version and retires them: like obsolete SSTables, they are closed
// when the last of those versions is freed.
func (db *DB) replaceReaders(readers map[*table]*sstable.Reader) {
	db.installing.Lock()
	defer db.installing.Unlock()

	db.mu.Lock()
	defer db.mu.Unlock()

	s := db.state.Load()
	base := s.version
	for t, r := range readers {
		// A job may rely on DB.busy alone to keep its reader open, so a busy SSTable keeps its
		// reader, as does an obsolete one. The new reader is then retired instead.
		if base.byNum[t.meta.Num] == t && !db.busy[t.meta.Num] {
			r = t.reader.Swap(r) // r is now the old reader
		}
		base.retired = append(base.retired, retiredReader{r, t.since})
	}

	next := &version{levels: base.levels, tables: base.tables, totals: base.totals,
		generation: base.generation + 1}
	next.succeedLocked(base, &manifest.Edit{}, nil)
	db.setStateLocked(s.mem, db.frozen, next)
}

// retiredReader is a replaced reader, which versions from the generation since on may be using.
type retiredReader struct {
	*sstable.Reader
	since uint64
}

func closeRetired(readers []retiredReader) {
	for _, r := range readers {
		_ = r.Close() // it only frees memory
	}
}
