package executor

import (
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

func TestFullQueueRefusesOnlyItsOwnHashTag(t *testing.T) {
	full, other := queueName{"atomic", "t"}, queueName{"atomic", "u"}
	// The queues exist, so enqueue starts no goroutine for them.
	l := &leader{queues: map[queueName]*queue{full: {}, other: {}}}
	var taken []*job
	for i := range maxQueued {
		if err := l.enqueue(t.Context(), key("a"), &job{}); err != nil {
			t.Fatalf("job %d: %v", i, err)
		}
		if i == maxQueued/2 {
			taken = l.take(full, l.queues[full], nil)
		}
	}
	if err := l.enqueue(t.Context(), key("b"), &job{}); err != client.ErrOverloaded {
		t.Errorf("full queue: %v", err)
	}
	if err := l.enqueue(t.Context(), []byte("atomic/{u}"), &job{}); err != nil {
		t.Errorf("other hash tag: %v", err)
	}
	l.take(full, l.queues[full], taken[1:])
	if err := l.enqueue(t.Context(), key("b"), &job{}); err != nil {
		t.Errorf("after a job has finished: %v", err)
	}
}

func TestLargeResultsAreLimitedAndExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var l largeResults
		result := make([]byte, chunkBytes+1)
		result[chunkBytes] = 'x'
		fetched, _, _ := decodeResponse(l.respond(result))
		abandoned, _, _ := decodeResponse(l.respond(result))
		admits := func(size int) bool { _, err := l.admit(size); return err == nil }
		if admits(maxLargeBytes-len(result)) || !admits(maxLargeBytes-2*len(result)) {
			t.Error("two kept results do not count toward the limit")
		}
		if id, chunk, err := decodeResponse(l.fetch(fetched, chunkBytes)); id != 0 || err != nil ||
			!bytes.Equal(chunk, []byte("x")) || !admits(maxLargeBytes-len(result)) {
			t.Errorf("last chunk: ID %d, %.10q, %v", id, chunk, err)
		}
		time.Sleep(frontend.StoreTimeout + time.Second)
		if _, _, err := decodeResponse(l.fetch(abandoned, chunkBytes)); err == nil || !admits(maxLargeBytes) {
			t.Errorf("the abandoned result is still kept: %v", err)
		}
	})
}
