package frontend

import (
	"cmp"
	"sync/atomic"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/cluster"
)

// Window limits the requests that the Redis and memcached commands of a node have in flight. A
// pipeline, or a command with many keys, runs in steps, each of which starts a group of requests
// together, but only as many as the window allows. The rest of a burst thus stays with its
// connections, where it has no goroutine and no deadline.
//
// The window has windowSize units, and each request takes a number of them, its part, until it
// ends. Kinds of requests that cost more have larger parts.
//
// Nothing waits for the window, because slow partitions could fill it: a step always starts at
// least one request.
//
// A burst may reach all members of a cluster at once. If each started a whole window, the requests
// between them would queue until they time out. As in the slow start of TCP, a member therefore
// begins a burst with a smaller window, which grows while the steps complete quickly.
type Window struct {
	// These are the parts of windowSize that one request takes.
	Plain    int // a read or a write of one key
	Command  int // any other command, which has goroutines here and at its leader
	BulkRead int // a key of Store.GetAll, which reads about half of its keys at a time

	used     atomic.Int64
	steps    atomic.Int64 // of pipelines, between BeginStep and EndStep
	withheld atomic.Int64 // the part by which the window has shrunk; see adapt

	// These fields detect the beginning of a burst; see Take.
	cluster  *cluster.Cluster // may be nil
	created  time.Time
	burstEnd atomic.Int64 // burstGap after used last fell below burstPart, as a time since created
}

const (
	windowSize  = 1 << 24
	maxWithheld = windowSize * 7 / 8
	// slowStep exceeds the network latency to distant replicas, and is far below StoreTimeout.
	slowStep = time.Second

	// A burst begins when the used units reach burstPart, after staying below it for burstGap.
	burstPart = windowSize / 16
	burstGap  = 500 * time.Millisecond
	// initialRequests is the number of plain requests that a member's window holds at that time.
	initialRequests = 2048
)

// NewWindow returns the window of a node with the given memory for requests. It holds as many
// requests as the node admits, because distant replicas need that many in flight. Both arguments
// may be nil.
func NewWindow(m *budget.Memory, c *cluster.Cluster) *Window {
	const requestBytes, defaultAdmitted, maxAdmitted = 32 << 10, 4096, 8192
	admitted := min(cmp.Or(m.Limit()/requestBytes, defaultAdmitted), maxAdmitted)
	requests := max(int(admitted), MaxTogether)
	// A node admits only half as many commands that run at a partition leader. On the smallest
	// nodes the window allows a few hundred more, because retrying those that are refused costs
	// less than another step of their pipelines.
	commands := max(requests/2, min(requests, 1024))
	return &Window{Plain: windowSize / requests, Command: windowSize / commands,
		BulkRead: windowSize / (2 * requests), cluster: c, created: time.Now()}
}

// Requests returns how many plain requests the whole window holds.
func (w *Window) Requests() int { return windowSize / w.Plain }

// Allowance returns how much of the window the next step may take: a quarter of what is free or,
// with more than 64 steps in flight, 16 times an equal share of it. Requests end in batches, and
// the first connections would otherwise take all that a batch frees, while the others ran one
// command at a time.
func (w *Window) Allowance() int {
	return int(max(w.size()-w.used.Load(), 0) / max(w.steps.Load()/16, 4))
}

// BeginStep counts a step of a pipeline, and takes its part of the window.
func (w *Window) BeginStep(part int) {
	w.steps.Add(1)
	w.Take(part)
}

// EndStep follows each BeginStep. It gives back the part that the step has not released yet.
func (w *Window) EndStep(part int, took time.Duration) {
	w.steps.Add(-1)
	w.Release(part, took)
}

func (w *Window) size() int64 { return windowSize - w.withheld.Load() }

// Take takes a part of the window for a step, or gives it back if part is negative.
func (w *Window) Take(part int) {
	used := w.used.Add(int64(part))
	isBusy := used >= burstPart
	wasBusy := used-int64(part) >= burstPart
	switch {
	case wasBusy && !isBusy:
		w.burstEnd.Store(int64(time.Since(w.created) + burstGap))
	case isBusy && !wasBusy && int64(time.Since(w.created)) >= w.burstEnd.Load():
		w.beginBurst()
	}
}

// beginBurst shrinks the window to at most initialRequests, if the node has other members.
func (w *Window) beginBurst() {
	if w.cluster != nil && len(w.cluster.Members()) > 1 {
		w.withheld.Store(max(w.withheld.Load(), windowSize-int64(initialRequests*w.Plain)))
	}
}

// Release gives back the part of a step that has ended after the duration took.
func (w *Window) Release(part int, took time.Duration) {
	w.adapt(part, took)
	w.Take(-part)
}

// adapt shrinks a full window by the part of a slow step, and grows it by that of a fast one. The
// window must shrink because an overloaded cluster cannot complete a whole window of requests
// within their timeout. The growth fades as the steps approach slowStep, so that it does not
// overshoot. Concurrent calls may overwrite each other's update, which only delays the change.
func (w *Window) adapt(part int, took time.Duration) {
	n := int64(part)
	withheld := w.withheld.Load()
	switch {
	case took >= slowStep && w.used.Load() >= w.size()*7/8:
		w.withheld.Store(min(withheld+n, maxWithheld))
	case took < slowStep && withheld > 0:
		growth := n - n*int64(took)/int64(slowStep)
		w.withheld.Store(max(withheld-growth, 0))
	}
}

// Widen runs one step of a command with many keys. The command already counts as one request, and
// Widen takes partEach from the window for each additional one. It calls send with the number of
// requests that the step may send at once, from 1 to wanted, and returns that number.
func (w *Window) Widen(wanted, partEach int, send func(n int)) int {
	extra := min(wanted-1, w.Allowance()/partEach)
	began := time.Now()
	w.Take(extra * partEach)
	defer w.Take(-extra * partEach)
	send(1 + extra)
	w.adapt((1+extra)*partEach, time.Since(began))
	return 1 + extra
}
