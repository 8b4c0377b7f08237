package env

import (
	"testing"
	"time"
)

func TestLateWriteIsNotRepeatedAfterAPause(t *testing.T) {
	const ms = time.Millisecond
	transit := Transit{Sent: time.Minute, end: time.Minute + baseMargin, peerClock: time.Hour}
	for _, c := range []struct {
		name        string
		there, back time.Duration
		want        bool
	}{
		{"prompt refusal", ms, ms, true},
		{"slow path", 800 * ms, 600 * ms, true},
		{"paused receiver", 1500 * ms, ms, false},
		{"paused sender", 250 * ms, 1500 * ms, false},
		{"both paused", 3000 * ms, 3000 * ms, false},
	} {
		if transit.MayRepeat(Timing{Clock: time.Hour + c.there}, transit.Sent+c.there+c.back) != c.want {
			t.Errorf("%s: the write is repeated: %v", c.name, !c.want)
		}
	}
}
