package replica

import (
	"fmt"
	"testing"
)

func TestExpiryTimersAreBounded(t *testing.T) {
	var timers expiryTimers
	const keyBytes = 1024 - timerOverheadBytes
	for _, now := range []int64{1000, 2000} { // the second pass needs the memory of the first
		for i := range 10_000 {
			key := fmt.Appendf(nil, "%0*d", keyBytes, i)
			timers.add(expiryTimer{timerID{key: string(key)}, now, unscheduled})
			timers.add(expiryTimer{timerID{key: string(key)}, now, noDeadline})
		}
		if due := timers.takeDue(ExpiryClock{Now: now}, now); len(due) != maxTimerBytes/1024 {
			t.Fatalf("%d timers are due", len(due))
		}
	}
}

// After an hour of downtime, the clock cannot be told from one that is an hour ahead.
func TestOnlyNewLeasesEndOnTimeAfterDowntime(t *testing.T) {
	const stopped, started, ttl = 1000, 3_601_000, 300_000
	var timers expiryTimers
	p := expiryProgress{startedAfter: stopped}
	wantDue := func(uptime, passed int64, want string) {
		t.Helper()
		c, got := ExpiryClock{Uptime: uptime, Now: started + uptime, Passed: passed}, ""
		for _, timer := range timers.takeDue(c, p.lowerBound(c)) {
			got += timer.key
		}
		if got != want {
			t.Fatalf("after %d ms, %q is due, want %q", uptime, got, want)
		}
	}
	wantDue(0, 0, "")
	timers.add(expiryTimer{timerID{key: "new"}, started + ttl, unscheduled})
	timers.add(expiryTimer{timerID{key: "old and short"}, stopped + 5000, noDeadline})
	timers.add(expiryTimer{timerID{key: "old and long"}, started, noDeadline})
	wantDue(4000, 0, "")
	wantDue(5000, 0, "old and short")
	wantDue(ttl-1, 0, "")
	wantDue(ttl, 0, "new")
	wantDue(2*ttl, started+2*ttl, "old and long")
}

func TestRenewalsOfALeaseShareOneTimer(t *testing.T) {
	var timers expiryTimers
	id := timerID{key: "lease"}
	for second := range int64(30) {
		timers.add(expiryTimer{id, (second + 1) * 1000, unscheduled})
	}
	timers.add(expiryTimer{id, 5000, noDeadline})
	if timers.bytes != len(id.key)+timerOverheadBytes || timers.byID[id].expires != 30_000 {
		t.Errorf("the timers are %v, and take %d bytes", timers.byID, timers.bytes)
	}
}
