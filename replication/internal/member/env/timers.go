package env

import (
	"cmp"
	"slices"
	"time"
)

// timer is a request to wake the operation id.
type timer struct {
	at time.Duration
	id uint64
}

// timers holds the timers of all operations. Almost all operations end long before their timers, so
// a timer first waits in an unsorted list for its period. When the period begins, only the timers
// of operations that are still running move into the heap.
type timers struct {
	near   timerHeap      // timers of the current period and earlier ones
	far    []periodTimers // timers of later periods, sorted by period
	spare  [][]timer      // recycled lists
	period int64          // the current period
}

type periodTimers struct {
	period int64
	all    []timer
}

// periodBits gives periods of 17 ms. Deadlines are at most a minute, or about 4,000 periods, away.
const periodBits = 24

func (t *timers) add(n timer) {
	period := int64(n.at) >> periodBits
	if period <= t.period {
		t.near.push(n)
		return
	}

	i, found := slices.BinarySearchFunc(t.far, period,
		func(p periodTimers, period int64) int { return cmp.Compare(p.period, period) })
	if !found {
		p := periodTimers{period: period}
		if last := len(t.spare) - 1; last >= 0 {
			p.all = t.spare[last]
			t.spare = t.spare[:last]
		}
		t.far = slices.Insert(t.far, i, p)
	}
	t.far[i].all = append(t.far[i].all, n)
}

// due removes an expired timer, and returns the ID of its operation. It discards the timers of
// operations that have ended, which the predicate runs identifies by returning false.
func (t *timers) due(now time.Duration, runs func(id uint64) bool) (id uint64, ok bool) {
	t.period = max(t.period, int64(now)>>periodBits)
	for len(t.far) > 0 && t.far[0].period <= t.period {
		all := t.far[0].all
		t.far = slices.Delete(t.far, 0, 1)
		for _, n := range all {
			if runs(n.id) {
				t.near.push(n)
			}
		}
		if len(t.spare) < sparePeriods {
			t.spare = append(t.spare, all[:0])
		}
	}

	for len(t.near) > 0 {
		n := t.near[0]
		isOver := !runs(n.id) // removed early, so that it causes no wakeup
		if !isOver && n.at > now {
			break
		}
		t.near.pop()
		if !isOver {
			return n.id, true
		}
	}
	return 0, false
}

// sparePeriods limits the number of lists that are kept for reuse.
const sparePeriods = 8

// next returns the latest time at which due must be called.
func (t *timers) next() time.Duration {
	next := Never
	if len(t.far) > 0 {
		next = time.Duration(t.far[0].period << periodBits)
	}
	if len(t.near) > 0 {
		next = min(next, t.near[0].at)
	}
	return next
}

// timerHeap has the earliest timer first. Package heap would allocate for each one.
type timerHeap []timer

func (t timer) before(o timer) bool { return t.at < o.at || (t.at == o.at && t.id < o.id) }

func (t *timerHeap) push(n timer) {
	h := append(*t, n)
	for i := len(h) - 1; i > 0 && h[i].before(h[(i-1)/2]); i = (i - 1) / 2 {
		h[i], h[(i-1)/2] = h[(i-1)/2], h[i]
	}
	*t = h
}

// pop removes the earliest.
func (t *timerHeap) pop() {
	h := *t
	h[0] = h[len(h)-1]
	h = h[:len(h)-1]
	for i, child := 0, 1; child < len(h); i, child = child, 2*child+1 {
		if child+1 < len(h) && h[child+1].before(h[child]) {
			child++
		}
		if !h[child].before(h[i]) {
			break
		}
		h[i], h[child] = h[child], h[i]
	}
	*t = h
}

// WakeAt schedules a call of the operation's Wake method.
func (e *Env) WakeAt(id uint64, at time.Duration) { e.timers.add(timer{at, id}) }

// Alarm is the time of an operation's next relevant wakeup, or 0. Timers cannot be canceled, so the
// operation uses it to ignore superseded ones.
type Alarm time.Duration

// Set schedules a wakeup, unless an earlier one is already set.
func (a *Alarm) Set(e *Env, id uint64, at time.Duration) {
	if *a == 0 || at < time.Duration(*a) {
		*a = Alarm(at)
		e.WakeAt(id, at)
	}
}

// IsDue reports whether the alarm is due, and if so clears it.
func (a *Alarm) IsDue(e *Env) bool {
	if e.Now.Since < time.Duration(*a) {
		return false
	}
	*a = 0
	return true
}
