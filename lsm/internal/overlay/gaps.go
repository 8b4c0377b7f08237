package overlay

import (
	"sync"

	"kvd/lsm/internal/spans"
	"kvd/sstable"
)

// minGapSteps is the number of deletions that an iterator must pass to record a gap.
const minGapSteps = 16

// Gaps holds the key ranges in which iterators of a batch found no pair, so that later ones can
// seek past the batch's deletions instead of stepping over each one again. Package spans implements
// the mechanism, which uses sequence numbers to tell whether a range is still known to be empty. A
// batch has no sequence numbers, so a version that counts its changes takes their place. The
// iterators may run on other goroutines than the batch.
type Gaps struct {
	spans.Set

	mu      sync.Mutex  // excludes Advance while a gap is recorded
	version sstable.Seq // changed only by the goroutine of the batch
}

// Advance must be called when the batch or the database below it has changed. It keeps older
// iterators from recording further gaps. A key that the change has put may lie in an existing gap,
// so before the caller creates the next iterator, it must remove such keys from the gaps with Put
// or Cut, or call Clear.
func (g *Gaps) Advance() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.version++
}

// record adds the gap [lower, upper), in which an iterator that was created at version has passed
// steps deletions. It returns false if that version is outdated.
func (g *Gaps) record(lower, upper []byte, version sstable.Seq, steps int) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if version != g.version {
		return false
	}

	// No entry of a gap has an expiry time, and mu keeps the version from changing.
	g.Record(lower, upper, version, 0, steps, spans.At(version))
	return true
}
