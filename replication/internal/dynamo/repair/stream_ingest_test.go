package repair

import (
	"errors"
	"slices"
	"testing"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

func TestIngestionAvoidsGapsButNotForStalledStream(t *testing.T) {
	const now = time.Minute
	for name, c := range map[string]struct {
		incomplete pullOp
		want       []ring.Partition
	}{
		"keeps the end": {pullOp{transfer: transfer{part: 4}, progress: now, awaitsPages: true},
			[]ring.Partition{3, 1, 2}},
		"awaits a page":   {pullOp{transfer: transfer{part: 2}, progress: now, awaitsPages: true}, nil},
		"a paused stream": {pullOp{transfer: transfer{part: 2}, progress: now}, []ring.Partition{3, 1, 5, 2}},
		"a stalled stream": {pullOp{transfer: transfer{part: 2}, progress: now - maxGapWait, awaitsPages: true},
			[]ring.Partition{3, 1, 5, 2}},
	} {
		st := Streams{env: &env.Env{Now: env.Instant{Since: now}}, filling: []*pullOp{&c.incomplete}}
		for _, part := range []ring.Partition{3, 1, 5, 2} {
			st.queue.pages = append(st.queue.pages, queuedPage{&replica.Work{Part: part}, 10})
			st.queue.bytes += 10
		}
		pages, size := st.queue.take(st.firstIncomplete(), true)
		var got []ring.Partition
		for _, page := range pages {
			got = append(got, page.Part)
		}
		if !slices.Equal(got, c.want) || size != 10*len(got) || st.queue.bytes != 10*len(st.queue.pages) {
			t.Errorf("%s: took %v with %d bytes and kept %d bytes, want %v", name, got, size, st.queue.bytes, c.want)
		}
	}
}

func TestOneWriteDoesNotKeepNodeBusy(t *testing.T) {
	var q ingestQueue
	q.noteWrites(time.Second, 1)
	q.noteWrites(time.Minute, 1)
	if q.busyUntil != time.Second+busyMemory {
		t.Errorf("busy until %v after a write at 1s", q.busyUntil)
	}
}

func TestPagesAreNotQueuedIfTheyCannotBeIngested(t *testing.T) {
	st := Streams{env: &env.Env{Now: env.Instant{Since: time.Minute}}}
	q, now := &st.queue, st.env.Now.Since
	limits := replica.IngestLimits{MinBytes: 32, TargetBytes: 64, Wait: 4 * time.Second}
	for rate, want := range map[float64]bool{0: true, 7: false, 8: true} {
		if q.isWorthFilling(now, limits, rate) != want {
			t.Errorf("at a maximum rate of %v, isWorthFilling is %v", rate, !want)
		}
	}
	st.ingested(nil, errors.New("input/output error"))
	if q.isWorthFilling(now, limits, 0) || !q.isWorthFilling(now+ingestRetryPause, limits, 0) {
		t.Errorf("after an error at %v, ingestion resumes at %v", now, q.retryAt)
	}
}
