package background

import (
	"context"
	"sync"
	"time"

	"kvd/lsm/procs"
	"kvd/replication/stats"
)

// Sources are the measurements that steer a Scheduler. The functions must not block and must be
// safe for concurrent use. Either may be nil.
type Sources struct {
	// Requests returns the cumulative latency histogram of client requests.
	Requests func() stats.RequestTimes
	// Transfers returns the cumulative progress of class Transfer, and its minimum rate.
	Transfers func() stats.Transfers
}

// Scheduler holds the CPU budget of one node. It is safe for concurrent use.
//
// A slice is the time for which a task runs between two polls of the network; see task.go. The
// scheduler enforces a share by spacing out the slices of a class. Work of duration d at a share of
// s advances paid[class] by d/s, and the class waits while that time is in the future. At a share
// of 0.25, for example, a class can run one slice of 1 ms every 4 ms.
//
// The work and the requests of one interval form a sample, from which the controller derives the
// shares for the next interval; see controller.go.
type Scheduler struct {
	sources Sources
	queues  [classes]chan func(*Task)
	poller  poller
	slices  [classes]sharedSlice // of the classes without workers

	mu         sync.Mutex
	controller controller
	limits     limits
	began      time.Time // of the current sample
	ends       time.Time
	requests   stats.RequestTimes // cumulative, at began
	transfers  stats.Transfers    // cumulative, at began
	worked     [classes]time.Duration
	paid       [classes]time.Time // when the work so far is covered by the share of its class
	scanned    scanVolume
}

const (
	queueLength = 4096
	// maxCredit is the unused time that a class may make up. Timers fire up to a millisecond late,
	// which would otherwise limit a task to one slice per millisecond.
	maxCredit = 2 * time.Millisecond
	// maxCharge bounds the time charged for one slice. A longer slice has waited, for example in a
	// write stall or for an object store.
	maxCharge = 20 * time.Millisecond
)

// workers is the number of goroutines of each class. Several let disk reads overlap.
// Compaction, Bulk and Scan have none, because their work runs on the goroutines of the engine or
// of a request.
var workers = [classes]int{Transfer: 4, Repair: 8, Handoff: 4, Reclaim: 4, Overdue: 1}

// New returns a scheduler. It starts no goroutines.
func New(sources Sources) *Scheduler {
	if sources.Requests == nil {
		sources.Requests = func() (none stats.RequestTimes) { return none }
	}
	if sources.Transfers == nil {
		sources.Transfers = func() (none stats.Transfers) { return none }
	}
	s := &Scheduler{sources: sources, poller: newPoller()}
	s.begin(time.Now())
	for class := range s.queues {
		if workers[class] > 0 {
			s.queues[class] = make(chan func(*Task), queueLength)
		}
	}
	return s
}

// Submit queues a job for Run, and returns false if the queue of its class is full. It never
// blocks. The job calls Task.Yield between its steps.
func (s *Scheduler) Submit(class Class, job func(*Task)) bool {
	select {
	case s.queues[class] <- job:
		return true
	default:
		return false
	}
}

// Run executes submitted jobs until ctx is done. Jobs that have started then finish without further
// delays, and queued jobs may be discarded.
func (s *Scheduler) Run(ctx context.Context) {
	defer s.poller.close()
	var wg sync.WaitGroup
	defer wg.Wait()

	for class := range classes {
		for range workers[class] {
			wg.Go(func() { s.serve(ctx, class) })
		}
	}

	ticker := time.NewTicker(interval)
	defer ticker.Stop()

	for {
		select {
		case <-ticker.C:
			s.Observe()
		case <-ctx.Done():
			return
		}
	}
}

// serve is the loop of one worker of a class.
func (s *Scheduler) serve(ctx context.Context, class Class) {
	t := &Task{scheduler: s, ctx: ctx, class: class}
	for {
		select {
		case job := <-s.queues[class]:
			t.beginSlice()
			job(t)
			s.drain(t)
			t.endSlice(time.Now())
		case <-ctx.Done():
			return
		}
	}
}

// drain runs the jobs that are already queued as further steps of t. Small jobs, such as the
// deletion of one hint, thus share a slice instead of waiting for a poll each.
func (s *Scheduler) drain(t *Task) {
	for t.ctx.Err() == nil {
		select {
		case job := <-s.queues[t.class]:
			t.Yield()
			job(t)
		default:
			return
		}
	}
}

// Observe samples the requests, so that the baseline, their latency without background work, is
// recent when work begins. A user that does not call Run calls Observe every few seconds.
func (s *Scheduler) Observe() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.decideLocked(time.Now())
}

// begin starts a sample, which ends with the current interval of the wall clock.
func (s *Scheduler) begin(now time.Time) {
	s.began = now
	s.worked = [classes]time.Duration{}
	s.ends = now.Add(now.Truncate(interval).Add(interval).Sub(now)) // keeps the monotonic clock
}

// decideLocked updates the limits if the current sample has ended.
func (s *Scheduler) decideLocked(now time.Time) {
	if now.Before(s.ends) {
		return
	}

	requests := s.sources.Requests()
	transfers := s.sources.Transfers()
	s.controller, s.limits = s.controller.next(&sample{
		elapsed:    now.Sub(s.began),
		number:     now.UnixMilli() / interval.Milliseconds(),
		processors: procs.All(),
		requests:   requests.Since(&s.requests),
		worked:     s.worked,
		transfers:  transfers.Since(s.transfers),
	})

	s.requests = requests
	s.transfers = transfers
	s.begin(now)
}

// charge accounts for a slice that has just ended. Once the work of the class becomes substantial,
// charge also makes all processors available; see procs.Begin. They stay available for three
// intervals. That outlasts a pause, the interval in which the controller stops background work to
// measure the latency of requests without it.
func (s *Scheduler) charge(class Class, now time.Time, worked time.Duration) {
	if s.account(class, now, min(worked, maxCharge)) {
		// Some steps cannot yield, such as the sorting of a memtable for an iterator, and the
		// garbage collector has more to do. Requests then need a processor of their own.
		procs.Begin()
		time.AfterFunc(3*interval, procs.End)
	}
}

// account is the part of charge that needs the lock. It reports whether the work of the class has
// just become substantial, which happens at most once per sample.
func (s *Scheduler) account(class Class, now time.Time, worked time.Duration) bool {
	const substantial = time.Duration(quietShare * float64(interval))
	s.mu.Lock()
	defer s.mu.Unlock()

	before := s.worked[class]
	s.worked[class] += worked
	if share := s.limits.share[class]; share > 0 {
		if earliest := now.Add(-worked - maxCredit); s.paid[class].Before(earliest) {
			s.paid[class] = earliest
		}
		s.paid[class] = s.paid[class].Add(time.Duration(float64(worked) / share))
		// A class without workers waits for at most maxCompactionWait and then continues, so its
		// paid time could run ahead without bound.
		if latest := now.Add(interval); workers[class] == 0 && s.paid[class].After(latest) {
			s.paid[class] = latest
		}
	}
	return before < substantial && s.worked[class] >= substantial
}

// admit returns how long a task must wait before it asks again, or 0 if it may begin a slice.
// guaranteed is the share to which the class is entitled, or 0 on an idle node.
func (s *Scheduler) admit(class Class, now time.Time) (wait time.Duration, guaranteed float64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.decideLocked(now)
	switch {
	case s.limits.isPaused:
		wait = s.ends.Sub(now)
	case s.limits.share[class] > 0:
		wait = max(min(s.paid[class].Sub(now), s.ends.Sub(now)), 0)
	}
	return wait, s.limits.guaranteed[class]
}
