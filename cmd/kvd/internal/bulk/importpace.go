package bulk

import (
	"sync"
	"time"
)

// importPace limits the number of batches that are written to a cluster concurrently. The limit
// grows while latency stays low and shrinks when batches slow each other down, since more
// concurrency would then only delay other clients. The zero value starts with a limit of one.
type importPace struct {
	mu      sync.Mutex
	changed sync.Cond
	running int
	most    float64 // the limit; 0 means 1
	best    time.Duration
}

// begin waits until a batch may start. The caller must call end with the batch's latency.
func (p *importPace) begin() (end func(took time.Duration)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.changed.L = &p.mu
	for p.running > 0 && p.running >= int(p.most) {
		p.changed.Wait()
	}
	p.running++
	return func(took time.Duration) {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.running--
		if p.best == 0 || took < p.best {
			p.best = took
		}
		p.most = nextImportPace(max(p.most, 1), took, p.best)
		p.changed.Broadcast()
	}
}

// nextImportPace returns the new limit, given the latency of a batch and the lowest latency so far.
func nextImportPace(most float64, took, best time.Duration) float64 {
	if took > 2*best {
		return max(most*0.8, 1)
	}
	return min(most+1/most, importWorkers)
}
