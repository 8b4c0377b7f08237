package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/cmd/kvprove/testaddr"
)

// redisService is a replicated store that speaks the Redis protocol.
type redisService struct {
	*group
	primaries []*redis
	// entries are the nodes that all accept any key, over which a burst is spread; nil for Redis.
	entries   []*redis
	primaryOf func(key []byte) int
	// awaitsReplica adds WAIT 1 to each pipeline of writes.
	awaitsReplica bool
	metric        func(name string) (float64, error) // sum over the nodes; nil for Redis
}

// measureFrontEnd compares the Redis front end of three nodes with Redis Cluster. The closed loops
// use one of the nodes, and the burst all.
func measureFrontEnd(ctx context.Context, t *turn) error {
	if t.build == nil {
		return withRedisCluster(ctx, t.redisCommands)
	}

	l := layout{nodes: peerNodes}
	for range peerNodes {
		flags := []string{"--redis", testaddr.Free()}
		if t.isUnordered && t.build == t.subjects[len(t.subjects)-1].build {
			flags = append(flags, "--unordered-pipelines")
		}
		l.frontEnds = append(l.frontEnds, flags)
	}

	return t.withCluster(ctx, l, func(c *cluster) error {
		var entries []*redis
		for _, flags := range l.frontEnds {
			entries = append(entries, newRedisClient(c.group, flags[1]))
		}
		return t.redisCommands(&redisService{
			group:     c.group,
			primaries: entries[:1],
			entries:   entries,
			primaryOf: func([]byte) int { return 0 },
			metric: func(name string) (float64, error) {
				return c.metric(name, c.nodes...)
			},
		})
	})
}

// redisJob is a closed loop of GETs of the loaded keys, or of SETs of new keys.
type redisJob struct {
	isWrite        bool
	callers, depth int
	loaded         [][][]byte // keys, by primary
}

// bulkPipeline is the length of the pipelines of a bulk load.
const bulkPipeline = 20_000

// redisCommands loads the keys, runs closed loops of GET and SET with pipelines of 1 and 16
// commands, and then those of a single writer. It ends with one burst of writes.
func (t *turn) redisCommands(s *redisService) error {
	job := redisJob{loaded: make([][][]byte, len(s.primaries))}
	for i := range t.keys {
		key := redisKey(uint64(i))
		job.loaded[s.primaryOf(key)] = append(job.loaded[s.primaryOf(key)], key)
	}

	for i, keys := range job.loaded {
		if err := s.load(i, keys); err != nil {
			return err
		}
	}

	for _, command := range []string{"GET", "SET"} {
		job.isWrite = command == "SET"
		for _, job.callers = range t.callers {
			for _, job.depth = range []int{1, 16} {
				what := fmt.Sprintf("%s, callers: %d, pipeline: %d", command, job.callers,
					job.depth)
				if err := t.redisLoop(s, what, job); err != nil {
					return fmt.Errorf("%s: %w", what, err)
				}
			}
		}
	}

	// Order costs most where no other caller shares the syncs.
	job.callers = 1
	for _, job.depth = range []int{16, bulkPipeline} {
		what := fmt.Sprintf("SET, callers: 1, pipeline: %d", job.depth)
		if err := t.redisLoop(s, what, job); err != nil {
			return fmt.Errorf("%s: %w", what, err)
		}
	}

	job.callers = 1000
	job.depth = 64
	t.redisBurst(s, job)
	return nil
}

// redisBurst sends one pipeline of writes from each caller, all at once. Failures are a result.
func (t *turn) redisBurst(s *redisService, job redisJob) {
	var failed atomic.Int64
	var callers sync.WaitGroup
	began := time.Now()
	cpu := s.serverCPU()
	for i := range job.callers {
		primary := i % len(s.primaries)
		via := s.primaries[primary]
		if s.entries != nil {
			via = s.entries[i%len(s.entries)]
		}
		callers.Go(func() {
			if s.pipeline(job, primary, via) != nil {
				failed.Add(1)
			}
		})
	}

	callers.Wait()
	done := float64((job.callers - int(failed.Load())) * job.depth)
	t.record(fmt.Sprintf("SET, burst of %d pipelines of %d", job.callers, job.depth),
		figure{"µs of server CPU per request", microsEach(s.serverCPU()-cpu, max(done, 1))},
		figure{"kops/s", done / time.Since(began).Seconds() / 1000},
		figure{"% of pipelines succeed", 100 * done / float64(job.callers*job.depth)})
}

func redisKey(n uint64) []byte { return fmt.Appendf(nil, "%016x", n) }

func (s *redisService) load(primary int, keys [][]byte) error {
	if len(keys) == 0 {
		return errors.New("a primary has no keys; raise -keys")
	}
	client := s.primaries[primary]
	for chunk := range slices.Chunk(keys, 256) {
		set := func() error { return client.setAll(chunk, redisValue, s.awaitsReplica) }
		if err := retry(s.ctx, set); err != nil { // the store may still be starting
			return err
		}
	}
	return nil
}

var redisValue = make([]byte, 100)

func (t *turn) redisLoop(s *redisService, what string, job redisJob) error {
	if _, err := s.run(job, t.window/4); err != nil {
		return err
	}

	// The nodes allocate to serve their metrics. Two consecutive readings measure that overhead.
	first, firstErr := s.usage()
	before, beforeErr := s.usage()
	run := func(d time.Duration) (float64, []figure, error) {
		began := time.Now()
		n, err := s.run(job, d)
		return n, []figure{{"kops/s", n / time.Since(began).Seconds() / 1000}}, err
	}

	commands, err := t.runBursts(what, s.serverCPU, run)
	after, afterErr := s.usage()
	if err = cmp.Or(err, firstErr, beforeErr, afterErr); err != nil {
		return err
	}

	if s.metric != nil {
		overhead := before.allocations - first.allocations
		allocations := after.allocations - before.allocations - overhead
		t.record(what,
			figure{"peer messages per command", (after.messages - before.messages) / commands},
			figure{"allocations per command", allocations / commands})
	}
	return nil
}

type serverUsage struct {
	messages    float64
	allocations float64
}

func (s *redisService) usage() (u serverUsage, err error) {
	if s.metric != nil {
		u.messages, err = s.metric("kvd_peer_messages_received_total")
		if err != nil {
			return u, err
		}
		u.allocations, err = s.metric("go_memstats_mallocs_total")
	}
	return u, err
}

// run returns the number of commands that the callers complete in d. Each caller uses one primary.
func (s *redisService) run(job redisJob, d time.Duration) (float64, error) {
	var pipelines atomic.Int64
	var callers sync.WaitGroup
	errs := make([]error, job.callers)
	end := time.Now().Add(d)
	for i := range errs {
		callers.Go(func() {
			primary := i % len(s.primaries)
			for {
				errs[i] = s.pipeline(job, primary, s.primaries[primary])
				pipelines.Add(1)
				if errs[i] != nil || time.Now().After(end) {
					return
				}
			}
		})
	}
	callers.Wait()
	return float64(pipelines.Load()) * float64(job.depth), cmp.Or(errs...)
}

// pipeline sends commands on the keys of a primary to the node via.
func (s *redisService) pipeline(job redisJob, primary int, via *redis) error {
	keys := make([][]byte, 0, job.depth)
	if !job.isWrite {
		for range job.depth {
			keys = append(keys, job.loaded[primary][rand.IntN(len(job.loaded[primary]))])
		}
		return via.getAll(keys)
	}
	for len(keys) < job.depth {
		if key := redisKey(rand.Uint64()); s.primaryOf(key) == primary {
			keys = append(keys, key)
		}
	}
	return via.setAll(keys, redisValue, s.awaitsReplica)
}
