package env

import (
	"testing"
	"time"
)

// A jump may also be a correction, so expired values must be purged in the end.
func TestForwardJumpIsAcceptedAfterTheHold(t *testing.T) {
	const start = 1_800_000_000_000
	var k Clocks
	for _, step := range []struct{ since, offset, want time.Duration }{
		{20 * time.Minute, -time.Second, -time.Second},
		{time.Hour, 0, 0}, // a small step starts no hold
		{2 * time.Hour, 99 * time.Hour, 0},
		{clockHold, 99 * time.Hour, 0},
		{clockHold + 2*time.Hour, 99 * time.Hour, 99 * time.Hour},
		{clockHold + 3*time.Hour, -time.Hour, -time.Hour},
	} {
		k.Observe(Instant{Since: step.since, WallMillis: start + (step.since + step.offset).Milliseconds()})
		got := time.Duration(k.LocalPassed(step.since, true)-start)*time.Millisecond - step.since
		if got != step.want {
			t.Errorf("after %v with an offset of %v, purges use %v, want %v", step.since, step.offset, got, step.want)
		}
	}
}
