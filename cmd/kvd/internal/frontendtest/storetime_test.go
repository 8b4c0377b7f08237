package frontendtest

import (
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
)

// Now cannot fail, and so takes no fault.
func (s *faultyStore) Now() time.Time {
	if s.Store == nil {
		return time.Now()
	}
	return s.Store.Now()
}

// laterStore is the store of a node whose clock is an hour behind the majority.
type laterStore struct{ frontend.Store }

func (s laterStore) Now() time.Time { return s.Store.Now().Add(time.Hour) }

// A command without keys cannot ask a partition leader for the time, and used the local clock.
func TestCommandWithoutKeysUsesTheTimeOfTheMajority(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := startCluster(t, 1, 1, noFaults).process(0)
		f := startFrontEnds(t, frontend.Options{Store: laterStore{p.store}, Cluster: p.node})
		defer f.close()
		want := strconv.FormatInt(time.Now().Add(time.Hour).Unix(), 10)
		for _, line := range []string{"TIME", "EVAL return(redis.call('time')) 0"} {
			if got := f.dial(viaRedis).call(line).text; !strings.Contains(got, want) {
				t.Errorf("%s: %s, want %s", line, got, want)
			}
		}
	})
}
