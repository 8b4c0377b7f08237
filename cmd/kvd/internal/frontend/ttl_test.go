package frontend

import (
	"testing"
	"time"
)

// TestParseLifetime includes large negative numbers, which must not overflow into a valid TTL.
func TestParseLifetime(t *testing.T) {
	for s, want := range map[string]time.Duration{
		"90s": 90 * time.Second, "1h30m": 90 * time.Minute, "7d": 7 * 24 * time.Hour,
		"60": time.Minute, "": 0, "0": 0, "-5s": 0, "-1d": 0, "d": 0, "soon": 0,
		"-18446744073": 0, "-213503d": 0, "9223372037": 0, "106752d": 0,
		"99999999999999999999": 0, "-99999999999999999999": 0,
	} {
		if got, err := ParseLifetime(s); got != want || (err == nil) != (want > 0) {
			t.Errorf("%q is %v, %v, want %v", s, got, err, want)
		}
	}
}
