package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"

	"kvd/cmd/kvprove/testaddr"
)

// measureTail measures the steady load on one server that has a core of its own, without and with
// background work. With several servers on shared cores, the tail would show the machine instead.
func measureTail(ctx context.Context, t *turn) error {
	core, restore, err := reserveCore(ctx)
	if err != nil {
		return err
	}
	defer restore()
	if t.build == nil {
		return t.redisTail(ctx, core)
	}
	l := layout{nodes: 1, standalone: t.standalone, core: core}
	return t.withCluster(ctx, l, t.nodeTail)
}

// reserveCore moves this process, and so its future children, off one of its cores.
func reserveCore(ctx context.Context) (core string, restore func(), _ error) {
	var set unix.CPUSet
	if err := unix.SchedGetaffinity(0, &set); err != nil {
		return "", nil, err
	}

	var cores []string
	for i := 0; len(cores) < set.Count(); i++ {
		if set.IsSet(i) {
			cores = append(cores, strconv.Itoa(i))
		}
	}

	if len(cores) < 2 {
		return "", nil, errors.New("this measurement needs at least two cores")
	}

	moveTo := func(cores []string) error {
		_, err := output(ctx, "", "taskset", "--all-tasks", "--pid", "--cpu-list",
			strings.Join(cores, ","), strconv.Itoa(os.Getpid()))
		return err
	}
	return cores[0], func() { _ = moveTo(cores) }, moveTo(cores[1:])
}

// nodeTail records the latency of the steady load (see steady.go) on a kvd node: at rest, during a
// compaction, and during backups.
func (t *turn) nodeTail(c *cluster) error {
	if err := c.limitDisk(c.nodes[0].process, t.diskRate); err != nil {
		return err
	}
	if err := t.loadKeys(c, true); err != nil {
		return err
	}

	idle, err := t.idleLatency(c)
	if err != nil {
		return err
	}

	t.recordTail("at rest", idle, idle)
	megabytes, err := t.duringCompaction(c, idle)
	if err != nil {
		return err
	}
	if err := t.awaitIdle(c); err != nil {
		return err
	}

	return t.whileRepeating(c, idle, megabytes, func() error {
		dir := filepath.Join(c.dir, "backup") // empty, so that the backup is a full one
		_, err := c.kvd(io.Discard, "backup", dir)
		return cmp.Or(err, os.RemoveAll(dir))
	})
}

// duringCompaction loads at least -mb, and continues until a compaction runs. It then records the
// steady load until that work ends, or for -for. It returns the size of the loaded data.
func (t *turn) duringCompaction(c *cluster, idle *bench.Result) (megabytes int, err error) {
	const what, stepMegabytes = "during compaction", 20
	isCompacting := func() (bool, error) {
		n, err := c.metric("kvd_engine_compactions_running", c.nodes...)
		return n > 0, err
	}
	for step, isDone := t.megabytes, false; !isDone; step = stepMegabytes {
		err := t.fill(c, driver.Fill{Name: fmt.Sprint("after", megabytes),
			Pairs: step * (1e6 / bulkValueBytes), ValueBytes: bulkValueBytes})
		if err == nil {
			isDone, err = isCompacting()
		}
		megabytes += step
		if err != nil {
			return 0, err
		}
	}

	busy, err := t.beside(c, func() error {
		_, err := t.poll(c.ctx, 250*time.Millisecond, t.window, func() (bool, string, error) {
			isRunning, err := isCompacting()
			return !isRunning, "compacting", err
		})
		return err
	})

	if err == nil {
		t.recordTail(what, idle, busy)
		t.record(what, figure{"seconds", busy.Seconds})
	}
	return megabytes, err
}

// redisTail is nodeTail for Redis, whose background work is the rewrite of its append-only file.
func (t *turn) redisTail(ctx context.Context, core string) error {
	g, err := newGroup(ctx)
	if err != nil {
		return err
	}
	defer g.close()

	g.core = core
	r := newRedisClient(g, testaddr.Free())
	p := &peer{g, r}
	if err := startRedisServer(g, r.addr, "--auto-aof-rewrite-percentage", "0"); err != nil {
		return err
	}
	if err := g.limitDisk(g.processes[0], t.diskRate); err != nil {
		return err
	}
	if err := retry(g.ctx, func() error { return r.Put([]byte("ready"), nil) }); err != nil {
		return err
	}

	if err := t.loadKeys(p, true); err != nil {
		return err
	}

	idle, err := p.run(t.steadyLoad())
	if err != nil {
		return err
	}

	t.recordTail("at rest", idle, idle)
	keys := make([][]byte, 1000)
	value := make([]byte, bulkValueBytes)
	for batch := range t.bulk().Pairs / len(keys) {
		for i := range keys {
			keys[i] = fmt.Appendf(nil, "bulk%d/%d", batch, i)
		}
		_, _ = rand.Read(value) // never fails
		if err := r.setAll(keys, value, false); err != nil {
			return err
		}
	}
	return t.whileRepeating(p, idle, t.megabytes, func() error { return r.rewriteLog(g.ctx) })
}

// rewriteLog rewrites the append-only file, and waits until that has finished.
func (r *redis) rewriteLog(ctx context.Context) error {
	return r.with(func(c *redisConn) error {
		_, err := io.WriteString(c, "BGREWRITEAOF\r\n")
		if err == nil {
			_, err = c.readLine('+')
		}

		for err == nil {
			var info []byte
			_, err = io.WriteString(c, "INFO persistence\r\n")
			if err == nil {
				info, _, err = c.readValue(nil)
			}
			if strings.Contains(string(info), "aof_rewrite_in_progress:0") {
				break
			}
			err = cmp.Or(err, sleep(ctx, 20*time.Millisecond))
		}
		return err
	})
}

// whileRepeating records the steady load while the store writes all of its data again and again.
func (t *turn) whileRepeating(s store, idle *bench.Result, megabytes int,
	writeAll func() error) error {
	const what = "during a backup (Redis: a rewrite)"
	stop := make(chan struct{})
	ended := make(chan error)
	began := time.Now()
	copies := 0.0
	go func() {
		var err error
		for ; err == nil && !isClosed(stop); copies++ {
			err = writeAll()
		}
		ended <- err
	}()

	busy, err := s.run(t.steadyLoad())
	close(stop)
	if err = cmp.Or(err, <-ended); err != nil {
		return err
	}

	t.recordTail(what, idle, busy)
	t.record(what, figure{"MB/s", copies * float64(megabytes) / time.Since(began).Seconds()})
	return nil
}

// recordTail records the tail latencies of busy. Unless that is the idle run itself, it also
// records their ratio to the latency that background work may cause; see allowance.
func (t *turn) recordTail(what string, idle, busy *bench.Result) {
	t.checkResult(what, busy)
	share := 0.0
	for _, kind := range []bench.Kind{bench.Read, bench.Update} {
		if o := busy.Operation(kind); o != nil {
			t.record(what, figure{"ms p99 of " + o.Kind, o.P99Micros / 1000},
				figure{"ms p99.9 of " + o.Kind, o.P999Micros / 1000})
		}
		share = max(share, p99(busy, kind)/allowance(p99(idle, kind)))
	}
	if busy != idle {
		t.record(what, figure{"p99 / allowed p99", share})
	}
}
