package cas

import (
	"testing"
	"time"
)

// With all rules enabled, every random schedule with transactions is strictly serializable. -budget
// runs fresh seeds instead.
func TestTransactionSchedules(t *testing.T) {
	first, runs := uint64(1), uint64(600)
	if testing.Short() {
		runs = 60
	}
	began := time.Now()
	if *budget > 0 {
		first, runs = uint64(began.UnixNano()), 1<<62
	}
	var st stats
	seeds := uint64(0)
	for seed := first; seed < first+runs && (*budget == 0 || time.Since(began) < *budget); seed++ {
		for _, how := range []func(uint64, rules, *stats) string{run, story} {
			if fault := how(seed, rules{transacts: true}, &st); fault != "" {
				t.Fatalf("seed %d: %s", seed, fault)
			}
		}
		seeds++
	}
	t.Logf("%d seeds: %+v", seeds, st)
	if st.done < int(seeds)*10 {
		t.Errorf("only %d operations were completed", st.done)
	}
}
