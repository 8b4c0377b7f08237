package netquic

import (
	"runtime"
	"sync"
	"testing"

	"kvd/cmd/kvprove/costs"
	"kvd/cmd/kvprove/testform"
)

// The counts are for one call with 200 bytes in each direction, and cover the client and the server.
// The allocations include those of the simulated network.
func TestCostTable(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "the race detector empties pools")
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	costs.Check(t, "QUIC, call, 1 caller", measureCalls(t, 1))
	costs.Check(t, "QUIC, call, 16 callers", measureCalls(t, 16))
}

func measureCalls(t *testing.T, callers int) (counts costs.Counts) {
	const calls = 50 // of each caller in a round
	simulate(t, echo{true}, Options{}, Options{}, func(t *testing.T, r *simRouter, _ *Server, c *Client) {
		totals := func() costs.Counts {
			return costs.Counts{"packets": float64(r.packets.Load()), "bytes": float64(r.bytes.Load())}
		}
		caller := func() {
			request, response := make([]byte, 200), make([]byte, 0, 200)
			for range calls {
				if _, err := c.Call(t.Context(), request, response); err != nil {
					t.Error(err)
				}
			}
		}
		counts = costs.Measure(callers*calls, totals, func() {
			var running sync.WaitGroup
			for range callers {
				running.Go(caller)
			}
			running.Wait()
		})
	})
	return counts
}
