package sender

import (
	"bytes"
	"testing"
	"time"

	"kvd/replication/wire"
)

const epoch = 1_800_000_000_000

func TestEstimateFollowsTheNodeButNotOneDelay(t *testing.T) {
	var clock Clock
	clock.Assume(epoch+3_600_000, 0)
	now := time.Duration(0)
	ahead := func(delay time.Duration, skew int64) int64 {
		sent := now
		now += delay
		clock.observe(uint64(epoch+skew+now.Milliseconds()), sent, now, false)
		return int64(clock.at(now)) - epoch - now.Milliseconds()
	}
	for _, step := range []struct {
		delay      time.Duration
		skew, want int64
	}{
		{30 * time.Millisecond, 0, 30}, {830 * time.Millisecond, 0, 130}, {30 * time.Millisecond, 0, 30},
		{0, 5000, 5000},
	} {
		if got := ahead(step.delay, step.skew); got != step.want {
			t.Errorf("%+v: the estimate is %d ms ahead", step, got)
		}
	}
}

func TestDelayedMultiKeyRequestDoesNotRaiseTheEstimate(t *testing.T) {
	var clock Clock
	clock.Assume(epoch, 0)
	for range 128 {
		var w Write
		w.Prepare(new(wire.Op), 1000, &clock, 0)
		w.Handle(AppendClock(wire.AppendWritten(nil, nil, nil), epoch+1000), &clock, time.Second)
	}
	if ahead := clock.at(0) - epoch; ahead != 0 {
		t.Errorf("the estimate is %d ms ahead", ahead)
	}
}

func TestRepeatsAreFewAndAboveAllCeilings(t *testing.T) {
	var w Write
	var op wire.Op
	attempts := 0
	for now := time.Duration(0); now < 10*time.Second; now = w.RepeatAt() {
		var clock Clock
		clock.Assume(epoch-int64(attempts)*60_000, 0) // each node is further behind
		last := op.Ceiling
		if w.Prepare(&op, 0, &clock, now); op.Floor != last || op.Ceiling <= last {
			t.Fatalf("after the ceiling %d: floor %d, ceiling %d", last, op.Floor, op.Ceiling)
		}
		attempts++
		w.Abandon()
	}
	if attempts > 8 {
		t.Errorf("%d attempts", attempts)
	}
}

func FuzzHandle(f *testing.F) {
	f.Add(Refusal{true, epoch, epoch}.Encode())
	f.Add(AppendClock(wire.AppendWritten(nil, nil, nil), epoch))
	f.Fuzz(func(t *testing.T, response []byte) {
		var w Write
		var clock Clock
		w.Prepare(new(wire.Op), 0, &clock, 0)
		inner, isFinal := w.Handle(response, &clock, time.Second)
		if !bytes.HasPrefix(response, inner) || !isFinal && !IsRefusal(response) || isFinal && w.isInDoubt() {
			t.Errorf("got %x, %v", inner, isFinal)
		}
	})
}

// After slow responses, the estimate lay beyond the arrival of the first attempt. A delete that followed it at once
// passed for an earlier one, and the repeat brought the value back.
func TestPromptDeleteCountsAsLaterThanTheFirstAttempt(t *testing.T) {
	const behind = 300 // the clock of the first node, in milliseconds
	var first, second Clock
	first.observe(epoch-behind, 0, time.Millisecond, false)
	first.observe(epoch-behind+50, 10*time.Millisecond, 51*time.Millisecond, false)
	second.Assume(epoch, 0)

	var w Write
	w.Prepare(&wire.Op{}, 0, &first, time.Second)
	w.Abandon()
	if got, arrival := w.FirstSent(&second)>>16, uint64(epoch-behind+1000); got >= arrival || got < arrival-2 {
		t.Errorf("the repeat names %d, and the first attempt arrived at %d", got, arrival)
	}
}
