package costs

import (
	"runtime"
	"runtime/debug"
	"slices"
)

const rounds, countedRounds = 30, 10

// Measure returns the allocations of the process, and the growth of the totals, for one request of
// a round. Each count is the mean of its lowest rounds, because the warm-up, background work and
// preemption on a busy machine add to some rounds. The test must run in simulated time, on one
// processor, and not in parallel with others.
func Measure(requests int, totals func() Counts, round func()) Counts {
	defer debug.SetGCPercent(debug.SetGCPercent(-1)) // a collection would empty the pools
	runtime.GC()
	read := func() Counts {
		var memory runtime.MemStats
		runtime.ReadMemStats(&memory)
		counts := totals()
		counts["allocations"] = float64(memory.Mallocs)
		return counts
	}

	samples := map[string][]float64{}
	for range rounds {
		before := read()
		round()
		for name, after := range read() {
			samples[name] = append(samples[name], (after-before[name])/float64(requests))
		}
	}

	means := Counts{}
	for name, all := range samples {
		slices.Sort(all)
		for _, sample := range all[:countedRounds] {
			means[name] += sample / countedRounds
		}
	}
	return means
}
