package systemtest

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"kvd/cmd/kvprove/observed"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

var sequences = flag.Int64("sequences", 0, "number of sequences for each protocol and bucket type in "+
	"TestSequencesThroughChangingNodes; 0 runs a small number")

// TestSequencesThroughChangingNodes runs put, put, get, delete, get on new keys of a healthy cluster, with default
// options. Each request goes to another node than the one before, which may not have received that write yet.
func TestSequencesThroughChangingNodes(t *testing.T) {
	systemTest(t)
	t.Parallel()
	c := newApplicationCluster(t)
	endpoints := c.endpoints()
	for _, e := range endpoints["native"] {
		endpoints["batch"] = append(endpoints["batch"], batchEndpoint{e.(nativeEndpoint)})
	}
	for _, protocol := range []string{"http", "native", "batch"} {
		for _, bucket := range applicationBuckets {
			if protocol == "batch" && bucket == "linearizable" {
				continue // such buckets refuse batches
			}
			t.Run(protocol+"/"+bucket, func(t *testing.T) {
				s := &sequenceRun{t: t, nodes: endpoints[protocol], suffixes: []string{""}}
				if protocol == "batch" {
					s.suffixes = append(s.suffixes, batchSuffix)
				}
				s.run(bucket+"/"+protocol, sequencesIn(bucket), c.r.Uint64())
			})
		}
	}
}

func sequencesIn(bucket string) int64 {
	switch {
	case *sequences > 0:
		return *sequences
	case bucket == "siblings" && !testform.Race: // only there must a write find the values that it replaces
		return 1500
	}
	return 200
}

// sequenceRun is the sequences of one protocol in one bucket.
type sequenceRun struct {
	t        *testing.T
	nodes    []endpoint
	suffixes []string // of the keys that each write changes

	completed, interrupted atomic.Int64
	// These count the wrong reads: several values or another wrong result after the puts, and any value after the
	// delete.
	siblings, stale, survivors atomic.Int64
	firstWrongRead             sync.Once
}

func (s *sequenceRun) run(prefix string, total int64, seed uint64) {
	// A stall of the machine can fail the current request of every client. Those sequences prove nothing, so others
	// take their place.
	const clients, maxInterrupted = 32, 200
	var started atomic.Int64
	var wg sync.WaitGroup
	for i := range uint64(clients) {
		r := rand.New(rand.NewPCG(seed, i))
		wg.Go(func() {
			for n := 0; started.Add(1) <= total; n++ {
				if err := s.sequence(r, fmt.Sprintf("%s{%d-%d}", prefix, i, n)); err == nil {
					s.completed.Add(1)
				} else if s.interrupted.Add(1) <= maxInterrupted {
					started.Add(-1)
				} else {
					s.t.Errorf("too many requests have failed: %v", err)
					return
				}
			}
		})
	}
	wg.Wait()
	s.t.Logf("%d sequences: %d reads with siblings, %d stale reads, %d surviving keys; %d more were interrupted",
		s.completed.Load(), s.siblings.Load(), s.stale.Load(), s.survivors.Load(), s.interrupted.Load())
}

// sequence returns an error if a request fails. A wrong read fails the test.
func (s *sequenceRun) sequence(r *rand.Rand, key string) error {
	ctx := s.t.Context()
	route := []int{r.IntN(len(s.nodes))}
	next := func() endpoint {
		route = append(route, otherNode(r, route[len(route)-1], len(s.nodes)))
		return s.nodes[route[len(route)-1]]
	}
	for _, step := range []struct{ writes, want []string }{
		{[]string{"first", "second"}, []string{"second"}},
		{[]string{observed.Deleted}, nil},
	} {
		for _, value := range step.writes {
			if err := next().write(ctx, key, value); err != nil {
				return fmt.Errorf("write %s: %w", key, err)
			}
		}
		for _, suffix := range s.suffixes {
			values, err := next().read(ctx, key+suffix)
			switch {
			case err != nil:
				return fmt.Errorf("read %s: %w", key+suffix, err)
			case slices.Equal(values, step.want):
				continue
			case step.want == nil:
				s.survivors.Add(1)
			case len(values) > 1:
				s.siblings.Add(1)
			default:
				s.stale.Add(1)
			}
			s.firstWrongRead.Do(func() {
				s.t.Errorf("%s is %q, want %q; the requests went to the nodes with the indexes %v", key+suffix, values,
					step.want, route[1:])
			})
		}
	}
	return nil
}

// otherNode returns a random index below nodes that differs from last.
func otherNode(r *rand.Rand, last, nodes int) int { return (last + 1 + r.IntN(nodes-1)) % nodes }

// batchEndpoint applies each write to two keys in one batch. The second key ends with batchSuffix.
type batchEndpoint struct{ nativeEndpoint }

const batchSuffix = "-other"

func (e batchEndpoint) write(ctx context.Context, key, value string) error {
	var b client.Batch
	for _, k := range []string{key, key + batchSuffix} {
		if value == observed.Deleted {
			b.Delete([]byte(k))
		} else {
			b.Put([]byte(k), []byte(value))
		}
	}
	_, err := e.Apply(ctx, &b, client.WriteOptions{})
	return err
}
