package redis

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/localtxn"
)

// largeValueStore returns one large value for every plain read.
type largeValueStore struct {
	frontend.Store
	value  []byte
	widest atomic.Int64 // requests of one batch
}

func (s *largeValueStore) Start(requests []*frontend.Request) {
	s.widest.Store(max(s.widest.Load(), int64(len(requests))))
	for _, r := range requests {
		r.Done(localtxn.Held{Value: s.value, Version: 1}, nil)
	}
}

func TestShortRepliesToLargeValuesDoNotWidenAPipeline(t *testing.T) {
	store := &largeValueStore{Store: frontend.Standalone(storetest.Node(t)), value: make([]byte, 1<<20)}
	c := dial(t, serveStore(t, store))
	const commands = 6 * frontend.MaxConcurrent
	var pipeline strings.Builder
	for i := range commands {
		fmt.Fprintf(&pipeline, "STRLEN k%d\r\n", i)
	}
	c.Send(pipeline.String())
	for range commands {
		wantPrefix(t, "reply", c.reply(), ":")
	}
	if n := store.widest.Load(); n == 0 || n > frontend.MaxConcurrent {
		t.Errorf("%d values were read at once", n)
	}
}
