package background

import (
	"context"
	"sync"
	"time"
)

// Go polls the network only rarely while goroutines are runnable, so background work can leave
// requests waiting in their sockets. A task therefore runs in short time slices, and after each
// waits for a poll; see poller.go. It also waits while its [Class] has used up its share of the
// CPU, or is paused; see [Scheduler].

const (
	// slice is how long a task runs before it lets the process poll the network.
	slice = 250 * time.Microsecond
	// idleSlice applies on a node without client requests, which may still serve other members.
	idleSlice = time.Millisecond
	// A poll that takes starvedPoll or longer shows that no processor is free. The task then gets a
	// longer slice, up to the 10 ms after which Go would preempt it.
	starvedPoll = 2 * time.Millisecond
	maxSlice    = 10 * time.Millisecond
	// maxCompactionWait bounds one wait of YieldCompaction or YieldBulk, whose work runs on the
	// engine's goroutines. A write or an ingestion may begin to need a compaction during a pause,
	// and is then delayed for at most this long.
	maxCompactionWait = 50 * time.Millisecond
)

// Task is background work on one goroutine. It is not safe for concurrent use.
type Task struct {
	scheduler *Scheduler
	ctx       context.Context
	class     Class

	began time.Time     // of the current slice
	slice time.Duration // its length
}

// NewTask returns a task for work on the caller's goroutine, once the task may begin its first
// slice. The task is no longer delayed when ctx is done. It needs no cleanup.
func (s *Scheduler) NewTask(ctx context.Context, class Class) *Task {
	t := &Task{scheduler: s, ctx: ctx, class: class}
	t.beginSlice()
	return t
}

// SetClass moves the task to another class.
func (t *Task) SetClass(class Class) { t.class = class }

// Yield returns immediately unless the task has used up its slice. It then parks the goroutine,
// usually for a few milliseconds at most, but for half a second during a pause. The caller must
// therefore hold nothing that requests need. Steps between calls should be shorter than 100 µs.
func (t *Task) Yield() {
	if time.Since(t.began) >= t.slice {
		t.endSlice(time.Now())
		t.beginSlice()
	}
}

func (t *Task) endSlice(now time.Time) { t.scheduler.charge(t.class, now, now.Sub(t.began)) }

// beginSlice waits until the share of the class allows more work, and then for the requests that
// have already arrived.
func (t *Task) beginSlice() {
	wait, guaranteed := t.scheduler.admit(t.class, time.Now())
	for wait > 0 && sleep(t.ctx, wait) {
		wait, guaranteed = t.scheduler.admit(t.class, time.Now())
	}
	t.slice = sliceAfter(t.scheduler.poller.await(), guaranteed)
	t.began = time.Now()
}

// YieldCompaction is Task.Yield for a compaction that has worked for the given time; see
// lsm.Hooks.SetCompactionYield. It waits only once, so that the engine can check again whether the
// compaction has become urgent.
func (s *Scheduler) YieldCompaction(ctx context.Context, worked time.Duration) {
	now := time.Now()
	s.account(Compaction, now, min(worked, maxCharge)) // unlike charge, never raises GOMAXPROCS
	s.waitOnce(ctx, Compaction, now)
}

// YieldBulk is like YieldCompaction, for work that an operator has requested; see
// lsm.Hooks.WithYield.
func (s *Scheduler) YieldBulk(ctx context.Context, worked time.Duration) {
	now := time.Now()
	s.charge(Bulk, now, worked)
	s.waitOnce(ctx, Bulk, now)
}

// waitOnce sleeps briefly if the class has exceeded its share or is paused. Otherwise it lets the
// process poll the network, unless the node is idle and guaranteed is therefore 0.
func (s *Scheduler) waitOnce(ctx context.Context, class Class, now time.Time) {
	switch wait, guaranteed := s.admit(class, now); {
	case wait > 0:
		sleep(ctx, min(wait, maxCompactionWait))
	case guaranteed > 0:
		s.slices[class].await(&s.poller, guaranteed)
	}
}

// sharedSlice is the time slice of all goroutines of a class. Only one of them polls at a time, so
// that they do not queue for the poller ahead of the other classes.
type sharedSlice struct {
	mu   sync.Mutex
	ends time.Time
}

// await waits for a poll and begins a new slice, if the current one has ended. It returns
// immediately if another goroutine of the class is doing so.
func (s *sharedSlice) await(p *poller, guaranteed float64) {
	if !s.mu.TryLock() {
		return
	}
	defer s.mu.Unlock()
	if !time.Now().Before(s.ends) {
		slice := sliceAfter(p.await(), guaranteed)
		s.ends = time.Now().Add(slice)
	}
}

// sleep returns false if ctx has ended.
func sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// sliceAfter returns the length of a slice that follows a poll of the given duration. guaranteed is
// the share to which the task is entitled, or 0 on an idle node.
//
// A slow poll shows that the CPU is saturated. The slice then grows in proportion to the poll, by a
// factor of twice the guaranteed share, so that the task still gets that share. It stays shorter
// than the poll, because that poll may have waited for the slice of another task. Tasks would
// otherwise keep lengthening each other's slices.
func sliceAfter(polled time.Duration, guaranteed float64) time.Duration {
	const maxRatio = 0.9
	normal := slice
	ratio := min(2*guaranteed, maxRatio)
	if guaranteed == 0 {
		normal = idleSlice
		ratio = maxRatio
	}
	if polled < starvedPoll {
		return normal
	}
	return max(normal, time.Duration(ratio*float64(min(polled, maxSlice))))
}
