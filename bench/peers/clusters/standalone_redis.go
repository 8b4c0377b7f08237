package main

import (
	"cmp"
	"context"
	"encoding/csv"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"

	"kvd/cmd/kvprove/testaddr"
)

// standaloneRedis is one Redis server whose load comes from redis-benchmark.
type standaloneRedis struct {
	*group
	addr  string
	rates map[redisLoad]float64 // requests per second of the latest run
}

type redisLoad struct {
	workload string
	callers  int
}

// redisTests are the tests of redis-benchmark, by workload.
var redisTests = map[string]string{"readrandom": "get", "overwrite": "set"}

// loadScript writes every key that redis-benchmark can request, which its own random writes do not.
const loadScript = `for i = 0, ARGV[1] - 1 do
	redis.call('SET', string.format('key:%012d', i), string.rep('x', 100))
end`

// withStandaloneRedis starts a server with the given number of keys, calls use, and removes it.
func withStandaloneRedis(ctx context.Context, keys int, use func(store) error) error {
	g, err := newGroup(ctx)
	if err != nil {
		return err
	}
	defer g.close()
	r := &standaloneRedis{g, testaddr.Free(), map[redisLoad]float64{}}
	err = r.startAndLoad(keys)
	if err == nil {
		err = use(r)
	}
	if err == nil {
		err = r.checkNoMisses()
	}
	return cmp.Or(context.Cause(g.ctx), err)
}

func (r *standaloneRedis) startAndLoad(keys int) error {
	if err := startRedisServer(r.group, r.addr); err != nil {
		return err
	}
	return retry(r.ctx, func() error {
		_, err := r.runClient("redis-cli", "-e", "EVAL", loadScript, "0", strconv.Itoa(keys))
		return err
	})
}

// checkNoMisses is needed because redis-benchmark counts a miss as a successful request.
func (r *standaloneRedis) checkNoMisses() error {
	stats, err := r.runClient("redis-cli", "-e", "INFO", "stats")
	if err == nil && !slices.Contains(strings.Fields(stats), "keyspace_misses:0") {
		return errors.New("some reads found no value")
	}
	return err
}

func (r *standaloneRedis) runClient(program string, args ...string) (string, error) {
	host, port, _ := net.SplitHostPort(r.addr)
	return output(r.ctx, r.dir, program, append([]string{"-h", host, "-p", port}, args...)...)
}

// run converts the job's duration to the number of requests that redis-benchmark needs. The first
// job of each load, which is the warm-up, makes an additional run to estimate the rate.
func (r *standaloneRedis) run(job driver.Job) (*bench.Result, error) {
	load := redisLoad{job.Workload, job.Callers}
	minimum := max(500, 10*job.Callers) // redis-benchmark times a run in whole milliseconds
	if r.rates[load] == 0 {
		if _, err := r.benchmark(load, job.Keys, minimum); err != nil {
			return nil, err
		}
	}
	requests := int(r.rates[load] * job.Duration.Seconds())
	return r.benchmark(load, job.Keys, max(requests, minimum))
}

// benchmark sends n requests and records their rate.
func (r *standaloneRedis) benchmark(load redisLoad, keys uint64, n int) (*bench.Result, error) {
	text, err := r.runClient("redis-benchmark", "--csv", "-t", redisTests[load.workload],
		"-c", fmt.Sprint(load.callers), "-n", fmt.Sprint(n), "-r", fmt.Sprint(keys), "-d", "100")
	if err != nil {
		return nil, err
	}
	o, err := parseRedisBenchmark(text)
	if err != nil {
		return nil, fmt.Errorf("redis-benchmark printed %q: %w", text, err)
	}
	o.Ops = uint64(n)
	r.rates[load] = o.OpsPerSecond
	return &bench.Result{Seconds: float64(n) / o.OpsPerSecond,
		Operations: []bench.Operation{o}}, nil
}

// parseRedisBenchmark returns the rate and the latencies in the CSV output of one test.
func parseRedisBenchmark(text string) (bench.Operation, error) {
	lines, err := csv.NewReader(strings.NewReader(text)).ReadAll()
	if err != nil || len(lines) != 2 {
		return bench.Operation{}, errors.New("expected a header and one row, as in Redis 7")
	}
	columns := map[string]string{}
	for i, name := range lines[0] {
		columns[name] = lines[1][i]
	}
	rate, rateErr := strconv.ParseFloat(columns["rps"], 64)
	p50, p50Err := strconv.ParseFloat(columns["p50_latency_ms"], 64)
	p99, p99Err := strconv.ParseFloat(columns["p99_latency_ms"], 64)
	o := bench.Operation{OpsPerSecond: rate, P50Micros: 1000 * p50, P99Micros: 1000 * p99}
	return o, cmp.Or(rateErr, p50Err, p99Err)
}
