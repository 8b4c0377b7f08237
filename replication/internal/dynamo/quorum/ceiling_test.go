package quorum_test

import (
	"testing"
	"time"

	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// A repeat may be abandoned like the first attempt. With a timestamp above its ceiling, it could then
// outrank the later writes of its client.
func TestRepeatedWriteRespectsItsCeiling(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	owners, _ := s.Owners("k")
	owners[2].Clock = time.Minute
	if _, err := s.Put(owners[2], "k", "ahead", ring.All, true); err != nil {
		t.Fatal(err)
	}
	w := newManualWrite(t, s, "k", "repeated")
	w.abandon(owners[0])
	w.mustComplete(owners[1])
	if millis := uint64(storedObject(owners[1], "k").MaxStamp() >> 16); millis > w.op.Ceiling {
		t.Errorf("the timestamp is %d ms above the ceiling", millis-w.op.Ceiling)
	}
}
