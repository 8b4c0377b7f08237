package bulk

import (
	"sync"
	"time"
)

// importPace says how many batches are written into a cluster together: one more as long as that
// costs them no time, fewer when they wait for each other. Then more would not be faster, and the
// requests of others would wait, too. The zero value begins with one.
type importPace struct {
	mu      sync.Mutex
	changed sync.Cond
	running int
	most    float64 // may run; 0 stands for 1
	best    time.Duration
}

// begin waits for the turn of a batch. end is to be called with how long it took.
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

// nextImportPace returns how many batches may run after one that took so long, of which the fastest
// took best.
func nextImportPace(most float64, took, best time.Duration) float64 {
	if took > 2*best {
		return max(most*0.8, 1)
	}
	return min(most+1/most, importWorkers)
}
