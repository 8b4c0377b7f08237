// Clusters measures kvd clusters on this machine. It builds the working tree and the commits named
// by -against, measures them alternately, and prints a table of medians with ratios:
//
//	go run ./clusters requests -against ac710e0 -peers redis,etcd
//
// Run it without arguments for the list of measurements. ../README.md describes the method.
// It requires Linux, go, git and tar. The peers require etcd and Redis 7 (Debian: etcd-server,
// redis-server, redis-tools), nats-server, and garage (conda-forge).
//
// A subject is a build of kvd or a peer, which is another store. A turn measures one subject in one
// round; see session.go. The load on a build comes from a child process of the same build; see
// package driver. Each measurement has a file of its own.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"kvd/netquic"
)

// measurement is a subcommand.
type measurement struct {
	name, about string
	defaults    []string                           // flags that precede those of the user
	run         func(context.Context, *turn) error // measures one subject once
}

var measurements = []measurement{
	{"requests", "throughput, latency and CPU time of PUT, conditional PUT and GET",
		[]string{"-rounds=3"}, measureRequests},
	{"disk", "GET and PUT on three nodes whose data is larger than their memory",
		[]string{"-rounds=3", "-mb=1200"}, measureDisk},
	{"ycsb", "the same for the YCSB workloads A, B and F",
		[]string{"-rounds=3", "-requests=ycsb-a,ycsb-b,ycsb-f", "-keys=100000"}, measureRequests},
	{"transfers", "the same for transfers between random accounts; their total must not change",
		[]string{"-rounds=3", "-for=5s"}, measureTransfers},
	{"standalone", "throughput, latency and the server's CPU time of GET and PUT on one node",
		[]string{"-rounds=3", "-callers=1,16,64,256"}, measureStandalone},
	{"frontend", "throughput, CPU time and peer messages of Redis commands on three nodes",
		[]string{"-rounds=3", "-callers=50"}, measureFrontEnd},
	{"http", "throughput, latency and CPU time of HTTP PUT and GET on three nodes",
		[]string{"-rounds=3"}, measureHTTP},
	{"latency", "open-loop latency at shares of the first build's peak throughput",
		[]string{"-callers=1024"}, measureLatency},
	{"overload", "successful requests in an open loop at multiples of the peak throughput",
		[]string{"-nodes=1,3", "-callers=64,256,1024", "-loads=200,1000", "-for=10s"},
		measureOverload},
	{"watch", "delay and cost of the change feed on three nodes",
		[]string{"-rounds=3", "-for=5s"}, measureWatch},
	{"failover", "failed requests and the longest wait while one of three nodes fails",
		[]string{"-rounds=3", "-for=10s"}, measureFailover},
	{"import", "kvd import of 100-byte values into three nodes",
		[]string{"-pairs=200000"}, measureImport},
	{"join", "a fourth node joins three idle ones", nil, measureJoin},
	{"busyjoin", "a fourth node joins three that serve a steady load",
		[]string{"-for=5s"}, measureBusyJoin},
	{"recovery", "one of three nodes returns after missed writes, or with an empty disk",
		[]string{"-pairs=400000"}, measureRecovery},
	{"expiry", "100-byte values expire on three nodes that serve a steady load",
		[]string{"-pairs=1000000", "-for=5s", "-clock-grace=1s"}, measureExpiry},
	{"tail", "latency of one node on its own core: at rest, during compaction and during a backup",
		[]string{"-rounds=3", "-for=10s"}, measureTail},
	{"grow", "one node grows to three under a steady load; the exports must be equal",
		nil, measureGrowth},
	{"build", "only build, so that a later measurement starts at once", nil, nil},
}

// peersOf has the measurements that support peers.
var peersOf = map[string][]string{"standalone": {"redis"}, "frontend": {"redis"}, "watch": {"etcd"},
	"failover": {"etcd", "redis"}, "requests": {"etcd", "nats", "redis"},
	"ycsb": {"etcd", "nats", "redis"}, "http": {"garage", "garage-nosync"}, "tail": {"redis"},
	"transfers": {"etcd"}}

// measuredInBursts lists the measurements whose builds run side by side. The others time an event
// or background work, which another cluster would disturb.
var measuredInBursts = []string{"requests", "ycsb", "transfers", "standalone", "frontend", "http"}

func main() {
	netquic.NoBufferWarning()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, os.Args[1:], os.Stdout, os.Stderr); err != nil {
		fmt.Fprintln(os.Stderr, "clusters:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	s := &session{progress: stderr, began: time.Now(), peaks: map[string]float64{}}
	flags := s.settings.flags()
	flags.SetOutput(stderr)
	flags.Usage = func() { usage(flags) }

	i := slices.IndexFunc(measurements, func(m measurement) bool {
		return len(args) > 0 && m.name == args[0]
	})
	if i < 0 {
		flags.Usage()
		return errors.New("the first argument must be a measurement")
	}

	m := measurements[i]
	if err := flags.Parse(slices.Concat(m.defaults, args[1:])); errors.Is(err, flag.ErrHelp) {
		return nil
	} else if err != nil {
		return err
	}

	if flags.NArg() > 0 {
		return fmt.Errorf("unexpected argument %q", flags.Arg(0))
	}
	if s.control && len(s.against) == 0 {
		return errors.New("-control requires -against")
	}

	s.usesBursts = len(s.against) > 0 && slices.Contains(measuredInBursts, m.name)
	for _, name := range s.peers {
		if supported := peersOf[m.name]; len(supported) == 0 {
			return fmt.Errorf("%s compares kvd with no other store", m.name)
		} else if !slices.Contains(supported, name) {
			return fmt.Errorf("%s compares kvd only with %s", m.name, strings.Join(supported, ", "))
		}
	}

	if err := s.prepare(ctx); err != nil || m.run == nil {
		return err
	}

	err := s.measure(ctx, m)
	s.table.print(stdout) // after an error, the results so far
	return err
}

func usage(flags *flag.FlagSet) {
	w := flags.Output()
	fmt.Fprint(w, "Usage: clusters MEASUREMENT [flags]\n\nMeasurements:\n")
	for _, m := range measurements {
		fmt.Fprintf(w, "  %-10s %s\n", m.name, m.about)
		if m.defaults != nil {
			fmt.Fprintf(w, "  %-10s defaults: %v\n", "", m.defaults)
		}
	}
	fmt.Fprint(w, "\nFlags:\n")
	flags.PrintDefaults()
}
