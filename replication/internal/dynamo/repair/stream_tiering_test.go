package repair

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"strconv"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
)

// findRuns feeds a runFinder n objects of 1 KB in pages of random size. It returns the key numbers
// at which cold runs begin and end, with adjacent runs merged. A page with a key for which isPlain
// is true carries no tiering information.
func findRuns(r *rand.Rand, n int, isCold, isPlain func(int) bool) (ends []int) {
	key := func(i int) []byte {
		if i == 0 || i == n {
			return nil
		}
		return fmt.Appendf(nil, "%05d", i)
	}
	number := func(key []byte, open int) int {
		if i, err := strconv.Atoi(string(key)); err == nil {
			return i
		}
		return open
	}
	var f runFinder
	for from := 0; from < n; {
		to := min(from+1+r.IntN(190), n)
		m := env.Message{Kind: env.MsgPulledCold, Key: key(from), Upper: key(to)}
		for ; from < to; from++ {
			m.Entries = append(m.Entries,
				replica.Entry{Key: fmt.Appendf(nil, "%05d", from), Object: make([]byte, 1000), Remote: isCold(from)})
			if isPlain(from) {
				m.Kind = env.MsgPulled
			}
		}
		m.Body = coldBits(m.Entries)
		for _, run := range f.page(&m) {
			lower, upper := number(run.Lower, 0), number(run.Upper, n)
			if last := len(ends) - 1; last >= 0 && ends[last] == lower {
				ends[last] = upper
			} else {
				ends = append(ends, lower, upper)
			}
		}
	}
	return ends
}

func TestColdRuns(t *testing.T) {
	testform.Slow(t)
	none := func(int) bool { return false }
	for name, c := range map[string]struct {
		n      int
		isCold func(i int) bool
		want   []int
	}{
		"all":                 {3000, func(int) bool { return true }, []int{0, 3000}},
		"none":                {3000, none, nil},
		"a hot prefix":        {3000, func(i int) bool { return i < 1000 || i >= 1300 }, []int{0, 1000, 1300, 3000}},
		"both ends are hot":   {3000, func(i int) bool { return i >= 100 && i < 2900 }, []int{100, 2900}},
		"a fifth was written": {3000, func(i int) bool { return i%5 > 0 }, []int{0, 3000}},
		"a fifth was not":     {3000, func(i int) bool { return i%5 == 0 }, nil},
		"little, most cold":   {30, func(i int) bool { return i > 10 }, []int{0, 30}},
		"little, most hot":    {30, func(i int) bool { return i > 20 }, nil},
	} {
		for seed := range uint64(50) {
			if got := findRuns(rand.New(rand.NewPCG(seed, 1)), c.n, c.isCold, none); !reflect.DeepEqual(got, c.want) {
				t.Fatalf("%s, seed %d: %v, want %v", name, seed, got, c.want)
			}
		}
	}
}

// A page without tiering information ends a run, because it may span any number of hot objects.
func TestColdRunEndsAtAPlainPage(t *testing.T) {
	for seed := range uint64(50) {
		got := findRuns(rand.New(rand.NewPCG(seed, 1)), 3000,
			func(int) bool { return true }, func(i int) bool { return i == 1500 })
		if len(got) != 4 || got[0] != 0 || got[1] > 1500 || got[2] <= 1500 || got[2]-got[1] > 190 || got[3] != 3000 {
			t.Fatalf("seed %d: %v", seed, got)
		}
	}
}
