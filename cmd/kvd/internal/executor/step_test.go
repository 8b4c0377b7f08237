package executor

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
)

// repeated returns n copies of a pipeline, in which # is the number of the copy.
func repeated(n int, pipeline string) string {
	copies := make([]string, n)
	for i := range copies {
		copies[i] = strings.ReplaceAll(pipeline, "#", fmt.Sprint(i))
	}
	return strings.Join(copies, "; ")
}

func TestTransactionIsChosenWhereItPays(t *testing.T) {
	const session = "get s#; expire s#; set u#; set hot1; set hot2"
	for _, c := range []struct {
		name, pipeline string
		idle, busy     int // the commands of the transaction
	}{
		{"three writes", "set a; set b; set c", 0, 0},
		{"four writes", "set a; set b; set c; set d", 4, 0},
		{"one hash tag", repeated(100, "set {t}#"), 0, 0},
		{"three runs of a hash tag", "set a; set a; get a; set b; get b; set c; set c", 0, 0},
		{"reads", repeated(100, "get k#"), 0, 0},
		{"mostly reads", repeated(10, repeated(20, "get k#-$")+"; set w$"), 0, 0},
		{"reads at the end", repeated(8, "set w#") + "; " + repeated(50, "get k#"), 9, 0},
		{"a pipeline of writes", repeated(100, "set k#"), 100, 0},
		{"a bulk load", repeated(4000, "set k#"), 4000, 4000},
		{"two hot keys", repeated(50, "set a; set b"), 100, 100},
		{"multiplexed calls", repeated(40, session), 200, 200},
	} {
		for i := 0; strings.Contains(c.pipeline, "$"); i++ {
			c.pipeline = strings.Replace(c.pipeline, "$", fmt.Sprint(i), 1)
		}
		for costs, want := range map[stepCosts]int{idleCosts: c.idle, busyCosts: c.busy} {
			p := newStepPlan(costs, 0)
			for _, command := range batchOf(c.pipeline).commands {
				command.Options.IsPlain = command.Options.HasShortReply
				p.add(&command)
			}
			if p.best != want {
				t.Errorf("%s at the costs %v: the transaction has %d commands, want %d", c.name, costs, p.best, want)
			}
		}
	}
}

func TestOrderedRoundHasOneChain(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o frontend.Options) {
		for _, c := range []struct{ bucket, pipeline, want string }{
			{"atomic", "set a; set b; set a", "[0]"},
			{"atomic", "set {t}a; set {t}b; set c; set {t}d", "[0 1]"},
			{"atomic", "get a; set b", "[0]"},
			{"atomic", "del a b; set c", "[0]"},
			{"other", "set a; set b; set c; set d; set e", "[0]"},
			{"other", "get a; get b", "[0]"},
		} {
			if o.Bucket = c.bucket; o.Cluster == nil && c.bucket == "atomic" {
				continue // it has native transactions
			}
			g := New(&o).newGroup(t.Context(), batchOf(c.pipeline), frontend.Stride{Width: 16})
			got := ""
			for _, chain := range g.others {
				got += fmt.Sprint(chain.indexes)
			}
			if got != c.want {
				t.Errorf("%s in %s: %s run concurrently, want %s", c.pipeline, c.bucket, got, c.want)
			}
			g.release()
		}
	})
}

func TestLoadCountsStepsByDistance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var roundTrip time.Duration
		l := newPipelineLoad(func() time.Duration { return roundTrip })
		limit := busySteps(l.cores, 0)
		expectAfter := func(steps int, want bool, when string) {
			t.Helper()
			for range steps {
				l.beginStep()
			}
			if l.isBusy() != want {
				t.Errorf("%s: busy is %v", when, !want)
			}
		}

		expectAfter(limit, false, "at the limit")
		expectAfter(1, true, "above the limit")
		for range limit + 1 {
			l.endStep()
		}
		expectAfter(1, true, "when the steps have ended together")
		time.Sleep(busyTime)
		roundTrip = 10 * busyRoundTrip
		expectAfter(9*limit, false, "with distant peers")
		expectAfter(limit, true, "above the limit for distant peers")
	})
}
