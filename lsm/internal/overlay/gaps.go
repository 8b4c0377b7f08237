package overlay

import (
	"sync"

	"kvd/lsm/internal/spans"
	"kvd/sstable"
)

// minGapSteps is the number of deletions that an iterator must pass to record a gap.
const minGapSteps = 16

// Gaps holds the key ranges in which iterators of a batch found no pair, so that later ones can
// seek past the batch's deletions. Package spans implements the mechanism. A batch has no sequence
// numbers, so a version that counts its changes takes their place. The iterators may run on other
// goroutines than the batch.
type Gaps struct {
	spans.Set

	mu      sync.Mutex  // excludes Advance while a gap is recorded
	version sstable.Seq // changed only by the goroutine of the batch
}

// Advance must be called when the batch or the database below it has changed. Before it creates
// the next iterator, the caller cuts the keys that were put out of the gaps, or clears the gaps.
func (g *Gaps) Advance() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.version++
}

// record adds a gap that was found at version, and returns false if that version is outdated.
func (g *Gaps) record(lower, upper []byte, version sstable.Seq, steps int) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if version != g.version {
		return false
	}
	g.Record(lower, upper, version, 0, steps, spans.At(version))
	return true
}
