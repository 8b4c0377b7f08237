package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"
)

// failing is a store that loses a server. Its client runs in this process.
type failing interface {
	put(ctx context.Context, key int) error
	get(ctx context.Context, key int) error
	servers() []*process
	// victim returns a server that leads writes.
	victim() (*process, error)
	// prepareStop does what the store's manual asks for before a server is stopped.
	prepareStop(*process) error
	// checkHealth returns nil once the store could lose another server.
	checkHealth() error
}

// failoverDeadline is the time limit of a request, and the default of kvd's client.
const failoverDeadline = 10 * time.Second

// failoverTest is one store under one fault.
type failoverTest struct {
	*turn
	*group
	store failing
}

var faults = []struct {
	name   string
	inject func(*failoverTest) error
}{
	{"kill", (*failoverTest).kill},
	{"pause", (*failoverTest).pause},
	{"rolling restart", (*failoverTest).restartEach},
	{"slow", (*failoverTest).throttle},
}

// measureFailover injects each fault into a new store under load, and records the requests that
// fail and the longest wait. failover_stores.go adapts kvd, etcd and Redis Cluster.
func measureFailover(ctx context.Context, t *turn) error {
	for _, fault := range faults {
		err := t.withFailing(ctx, func(f *failoverTest) error {
			return f.measure(fault.name, func() error { return fault.inject(f) })
		})
		if err != nil {
			return fmt.Errorf("%s: %w", fault.name, err)
		}
	}
	return t.measureFullDisk(ctx)
}

// withFailing calls use with a new store.
func (t *turn) withFailing(ctx context.Context, use func(*failoverTest) error) error {
	switch {
	case t.build != nil:
		return t.withCluster(ctx, layout{nodes: peerNodes}, func(c *cluster) error {
			return use(&failoverTest{t, c.group, newFailingCluster(c)})
		})
	case t.name == "etcd":
		return t.withPeer(ctx, func(p *peer) error {
			return use(&failoverTest{t, p.group, &failingEtcd{p.group, p.target.(*etcd).conns[0]}})
		})
	}
	return withRedisCluster(ctx, func(s *redisService) error {
		return use(&failoverTest{t, s.group, newFailingRedis(s)})
	})
}

func (f *failoverTest) kill() error {
	p, err := f.store.victim()
	if err != nil {
		return err
	}
	p.kill()
	return sleep(f.ctx, f.window)
}

func (f *failoverTest) pause() error {
	p, err := f.store.victim()
	if err != nil {
		return err
	}
	return cmp.Or(p.Signal(syscall.SIGSTOP), sleep(f.ctx, f.window), p.Signal(syscall.SIGCONT),
		sleep(f.ctx, 2*time.Second))
}

// throttle lets a server run for a tenth of the time. Unlike a CPU quota, that needs no privileges,
// and delays every store equally, however little CPU time it needs.
func (f *failoverTest) throttle() error {
	const stopped, running = 90 * time.Millisecond, 10 * time.Millisecond
	p, err := f.store.victim()
	for began := time.Now(); err == nil && time.Since(began) < f.window; {
		err = cmp.Or(p.Signal(syscall.SIGSTOP), sleep(f.ctx, stopped),
			p.Signal(syscall.SIGCONT), sleep(f.ctx, running))
	}
	return err
}

func (f *failoverTest) restartEach() error {
	for _, p := range f.store.servers() {
		if err := f.store.prepareStop(p); err != nil {
			return err
		}
		if err := f.restart(p); err != nil {
			return err
		}
		if err := retry(f.ctx, f.store.checkHealth); err != nil {
			return err
		}
	}
	return nil
}

// measure injects a fault into an open loop of writes and reads, which the application never
// repeats.
func (f *failoverTest) measure(what string, inject func() error) error {
	if err := retry(f.ctx, f.store.checkHealth); err != nil {
		return err
	}

	var (
		mu           sync.Mutex
		sent, failed int
		waits        []time.Duration // in the order of the responses
		all          sync.WaitGroup
	)

	running, stop := context.WithCancel(f.ctx)
	all.Go(func() {
		for began := time.Now(); running.Err() == nil; sent++ {
			due := began.Add(time.Duration(sent) * time.Second / time.Duration(f.rate))
			request := f.store.put
			key := sent / 2 % f.keys
			if sent%2 == 1 {
				request = f.store.get
			}

			time.Sleep(time.Until(due))
			all.Go(func() {
				ctx, cancel := context.WithDeadline(f.ctx, due.Add(failoverDeadline))
				defer cancel()
				err := request(ctx, key)
				mu.Lock()
				defer mu.Unlock()
				waits = append(waits, time.Since(due))
				if err != nil {
					failed++
				}
			})
		}
	})

	err := cmp.Or(sleep(f.ctx, time.Second), inject())
	stop()
	all.Wait()
	if err == nil {
		// The second half shows whether the store has adapted to a lasting fault.
		longest := slices.Max(waits)
		secondHalf := slices.Sorted(slices.Values(waits[len(waits)/2:]))
		f.record(what, figure{"failed requests", float64(failed)},
			figure{"ms longest wait", longest.Seconds() * 1000}, figure{"requests", float64(sent)},
			figure{"ms p99, second half", secondHalf[len(secondHalf)*99/100].Seconds() * 1000})
	}
	return err
}
