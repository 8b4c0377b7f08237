// Wire compares one kvd node with one Redis server. They take turns on this machine, with the same
// number of clients, 16-byte keys and 100-byte values. The program prints a table of medians:
//
//	(cd ../.. && go build -o /tmp/kvd ./cmd/kvd) && go run ./wire -kvd /tmp/kvd
//
// It requires redis-server and redis-benchmark (Debian: redis-server, redis-tools), and Linux,
// because it reads the servers' CPU time from /proc.
//
// # Equal conditions
//
// Each client waits for a response before it sends the next request. All keys exist and are in
// memory; kvd is flushed before each round and serves them from its block cache. A PUT is synced
// before it is acknowledged (appendfsync always in Redis), and both servers use group commit.
// Clients run in separate processes and warm up for a tenth of the time. The order of the two
// servers alternates between rounds.
//
// # Differences that favor Redis
//
// kvd uses QUIC with TLS 1.3 in user space, while Redis uses plain TCP. Redis keeps all data in
// memory, while kvd reads from an ordered store that may be larger than memory. redis-benchmark is
// a C event loop that does not generate new values, while kvd's client is the ordinary Go client
// with a goroutine per caller.
//
// # Differences that favor kvd
//
// kvd's clients share one connection, so concurrent requests share packets. redis-benchmark uses a
// connection per client, and therefore a system call on each side per request. A Redis client that
// multiplexes callers on one connection would do better than the table shows. The rows with many
// clients show this gain, and the rows with one client show the cost of a single request.
//
// Redis executes commands on one thread, while kvd uses all cores and competes with its own client
// on a small machine. The table therefore includes CPU time per request. kvd's client also calls
// procs.Follow, as the daemon does, which raises the rate of durable PUTs.
//
// A server's CPU time has a resolution of 10 ms and includes background work. The CPU time of
// redis-benchmark includes its startup.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"kvd/lsm/procs"
)

const valueBytes = 100

var (
	kvdPath = flag.String("kvd", "kvd", "the kvd binary")
	length  = flag.Duration("for", 3*time.Second, "how long each measurement takes")
	rounds  = flag.Int("rounds", 3, "number of rounds; medians are printed")
	callers = flag.String("callers", "1,16,64,256", "callers, each with one request in flight")
	keys    = flag.Int("keys", 20000, "number of keys (16 bytes; values have 100)")
	dir     = flag.String("dir", "", "where the databases live (default: a temporary directory)")
)

// row is one line of the table.
type row struct {
	put     bool
	callers int
}

func (r row) String() string {
	if r.put {
		return "PUT, durable"
	}
	return "GET, cached"
}

// measured is one measurement. CPU times are per request.
type measured struct {
	PerSecond            float64
	P50, P99             time.Duration
	ServerCPU, ClientCPU time.Duration
}

// engine is a server under test: kvd or Redis.
type engine interface {
	// settle prepares the data for a round of reads.
	settle(context.Context) error
	measure(context.Context, row) (measured, error)
	// check verifies that the measured requests did the intended work.
	check() error
	stop()
}

// named is an engine with its column.
type named struct {
	name   string
	column int
	engine
}

func main() {
	// The second signal ends the process at once.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop)
	var err error
	if len(os.Args) == 2 && os.Args[1] == clientArg {
		go procs.Follow(ctx) // as the kvd server does
		err = runClient(ctx, os.Stdin, os.Stdout)
	} else {
		flag.Parse()
		err = run(ctx)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "wire:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context) (err error) {
	counts, err := parseCallers(*callers)
	if err != nil {
		return err
	}
	if *length <= 0 || *rounds < 1 || *keys < 1 || flag.NArg() > 0 {
		return errors.New("-for, -rounds and -keys must be positive, and no arguments are allowed")
	}
	temp, err := os.MkdirTemp(*dir, "wire")
	if err != nil {
		return err
	}
	defer os.RemoveAll(temp)
	var engines []named
	for i, start := range []func(context.Context, string) (engine, error){startKVD, startRedis} {
		name := [...]string{"kvd", "Redis"}[i]
		e, err := start(ctx, temp)
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		defer e.stop()
		engines = append(engines, named{name, i, e})
	}
	var rows []row
	for _, put := range []bool{false, true} {
		for _, n := range counts {
			rows = append(rows, row{put, n})
		}
	}
	results, err := measureAll(ctx, engines, rows)
	if err != nil {
		return err
	}
	return printTable(os.Stdout, rows, results)
}

// measureAll returns the measurements of each row, by column.
func measureAll(ctx context.Context, engines []named, rows []row) ([][2][]measured, error) {
	results := make([][2][]measured, len(rows))
	for round := range *rounds {
		for _, e := range engines {
			if err := e.settle(ctx); err != nil {
				return nil, fmt.Errorf("%s: %w", e.name, err)
			}
		}
		for i, r := range rows {
			for _, e := range engines {
				m, err := e.measure(ctx, r)
				if err == nil {
					err = e.check()
				}
				if err := cmp.Or(context.Cause(ctx), err); err != nil {
					return nil, fmt.Errorf("%s, %v, %d callers: %w", e.name, r, r.callers, err)
				}
				fmt.Fprintf(os.Stderr, "round %d: %-12v %4d callers  %-5s %8.0f/s  p99 %v\n",
					round+1, r, r.callers, e.name, m.PerSecond, m.P99)
				results[i][e.column] = append(results[i][e.column], m)
			}
		}
		slices.Reverse(engines)
	}
	return results, nil
}

func parseCallers(list string) (counts []int, err error) {
	for word := range strings.SplitSeq(list, ",") {
		n, err := strconv.Atoi(strings.TrimSpace(word))
		if err != nil || n < 1 {
			return nil, fmt.Errorf("-callers %q: must be comma-separated positive numbers", list)
		}
		counts = append(counts, n)
	}
	return counts, nil
}

// median returns the measurement with the median throughput, so that all values in a row come from
// the same run.
func median(all []measured) measured {
	sorted := slices.SortedFunc(slices.Values(all), func(a, b measured) int {
		return cmp.Compare(a.PerSecond, b.PerSecond)
	})
	return sorted[len(sorted)/2]
}

func printTable(w io.Writer, rows []row, results [][2][]measured) error {
	var b strings.Builder
	b.WriteString("| request | callers | kvd k/s | Redis k/s | kvd/Redis " +
		"| kvd p50, p99 µs | Redis p50, p99 µs | server CPU µs, kvd / Redis " +
		"| client CPU µs, kvd / Redis |\n" +
		"|---|---:|---:|---:|---:|---:|---:|---:|---:|\n")
	for i, r := range rows {
		k, o := median(results[i][0]), median(results[i][1])
		fmt.Fprintf(&b, "| %v | %d | %.1f | %.1f | %.2f | %d, %d | %d, %d | %s / %s | %s / %s |\n",
			r, r.callers, k.PerSecond/1000, o.PerSecond/1000, k.PerSecond/o.PerSecond,
			k.P50.Microseconds(), k.P99.Microseconds(),
			o.P50.Microseconds(), o.P99.Microseconds(),
			micros(k.ServerCPU), micros(o.ServerCPU), micros(k.ClientCPU), micros(o.ClientCPU))
	}
	_, err := io.WriteString(w, b.String())
	return err
}

func micros(d time.Duration) string {
	return strconv.FormatFloat(float64(d)/float64(time.Microsecond), 'f', 1, 64)
}
