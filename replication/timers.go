package replication

import (
	"cmp"
	"slices"
	"time"
)

// timer is an operation's wish to be woken.
type timer struct {
	at time.Duration
	id uint64
}

// timers are those of all operations. Nearly all of these have ended long before their time, so a
// timer waits in a list of all that are due in the same period, in no order. When that begins,
// those of operations that still run go into a heap.
type timers struct {
	near   timerHeap
	far    []periodTimers // by period
	spare  [][]timer      // lists to use again
	period int64          // the last that has begun
}

type periodTimers struct {
	period int64
	all    []timer
}

// periodBits makes a period of 17 ms. The last deadlines are a minute away: 4,000 periods.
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
			p.all, t.spare = t.spare[last], t.spare[:last]
		}
		t.far = slices.Insert(t.far, i, p)
	}
	t.far[i].all = append(t.far[i].all, n)
}

// due returns the id of an operation whose time has come, and of which runs says that it has not
// ended.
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
		isOver := !runs(n.id) // it goes before its time: nobody is to be woken for it
		if !isOver && n.at > now {
			break
		}
		if t.near.pop(); !isOver {
			return n.id, true
		}
	}
	return 0, false
}

const sparePeriods = 8

// next is when due has to be asked at the latest.
func (t *timers) next() time.Duration {
	next := never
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

func (t timer) before(o timer) bool { return t.at < o.at || t.at == o.at && t.id < o.id }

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
	h[0], h = h[len(h)-1], h[:len(h)-1]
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

// wakeAt has an operation woken at a time.
func (c *Core) wakeAt(id uint64, at time.Duration) { c.timers.add(timer{at, id}) }

// alarm is the next wake of an operation that counts; 0: none. Those that were asked for before an
// earlier one come all the same.
type alarm time.Duration

// set has the operation woken at a time, or earlier if that was asked for.
func (a *alarm) set(c *Core, id uint64, at time.Duration) {
	if *a == 0 || at < time.Duration(*a) {
		*a = alarm(at)
		c.wakeAt(id, at)
	}
}

// rings reports whether a wake counts, after which there is none until one is set.
func (a *alarm) rings(c *Core) bool {
	if c.now.Since < time.Duration(*a) {
		return false
	}
	*a = 0
	return true
}
