package redis

import (
	"math/rand/v2"
	"strings"
	"testing"
)

// TestShortenedPatterns checks that a shortened pattern matches the same strings.
func TestShortenedPatterns(t *testing.T) {
	chance := rand.New(rand.NewPCG(1, 0))
	word := func(from string, maximum int) []byte {
		b := make([]byte, chance.IntN(maximum+1))
		for i := range b {
			b[i] = from[chance.IntN(len(from))]
		}
		return b
	}
	matched := 0
	for range 100_000 {
		pattern, s := word(`**??ab[]^-\`, 8), word("ab*]", 5)
		want := matches(pattern, s)
		if short := shortened(pattern); matches(short, s) != want {
			t.Fatalf("%q matches %q: %v, but not %q", pattern, s, want, short)
		}
		if want {
			matched++
		}
	}
	if matched < 1000 {
		t.Errorf("only %d matches", matched)
	}
	if short := shortened([]byte(strings.Repeat("*", 50_000) + "a")); string(short) != "*a" {
		t.Errorf("many stars are %d bytes", len(short))
	}
}
