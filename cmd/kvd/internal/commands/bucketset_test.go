package commands

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"kvd/replication/wire"
)

func TestBucketSetOutlastsItsFirstCount(t *testing.T) {
	for want, end := range map[string]wire.ClusterMembers{
		"<nil>":             {Buckets: "b=linearizable"},
		"n1 has keys":       {RuleChange: wire.RuleChange{Bucket: "b", Refusal: "n1 has keys"}},
		"deadline exceeded": {RuleChange: wire.RuleChange{Bucket: "other", IsRunning: true}},
	} {
		synctest.Test(t, func(t *testing.T) {
			polls := 0
			members := func() (wire.ClusterMembers, error) {
				if polls++; polls > 30 {
					return end, nil
				}
				running := wire.RuleChange{Bucket: "b", IsRunning: true, Deleted: polls}
				return wire.ClusterMembers{RuleChange: running}, nil
			}
			var progress strings.Builder
			b := bucketChange{name: "b", rule: "linearizable"}
			_, err := b.awaitPurge(&progress, context.DeadlineExceeded, members)
			if !strings.Contains(fmt.Sprint(err), want) || !strings.Contains(progress.String(), " 21 deleted keys") {
				t.Errorf("%v, want %s, after %q", err, want, progress.String())
			}
		})
	}
}
