package access

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// A request is authorized once, and may then wait or be repeated for seconds. A change of the users
// is therefore complete only when the writes that an earlier Policy has allowed have ended. The
// planned switch of a mirror relies on that.

// Admission counts a request that may write. The zero value counts nothing.
type Admission struct{ running *atomic.Int64 }

// admissions has a counter for each Policy whose requests may still run.
type admissions struct {
	current atomic.Pointer[atomic.Int64]

	mu      sync.Mutex
	earlier []earlierAdmissions
}

type earlierAdmissions struct {
	running *atomic.Int64
	until   time.Time
}

// maxAdmissionTime is longer than a request may run. It keeps a client that uploads slowly from
// delaying all later changes.
const maxAdmissionTime = time.Minute

// Admit must precede the check of a request that may write. The caller must call End.
func (g *Guard) Admit() Admission {
	if !g.Enabled() {
		return Admission{}
	}
	for {
		running := g.admissions.current.Load()
		running.Add(1)
		if g.admissions.current.Load() == running { // otherwise renew may have dropped it
			return Admission{running}
		}
		running.Add(-1)
	}
}

// End means that the request will write nothing more.
func (a Admission) End() {
	if a.running != nil {
		a.running.Add(-1)
	}
}

// renew must follow each change of the Policy.
func (a *admissions) renew(now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if running := a.current.Swap(new(atomic.Int64)); running != nil && running.Load() > 0 {
		a.earlier = append(a.earlier, earlierAdmissions{running, now.Add(maxAdmissionTime)})
	}
}

// HasEarlierWrites reports whether a request that an earlier Policy has allowed may still write.
func (g *Guard) HasEarlierWrites() bool {
	if g == nil {
		return false
	}
	a := &g.admissions
	a.mu.Lock()
	defer a.mu.Unlock()
	a.earlier = slices.DeleteFunc(a.earlier, func(e earlierAdmissions) bool {
		return e.running.Load() == 0 || g.now().After(e.until)
	})
	return len(a.earlier) > 0
}
