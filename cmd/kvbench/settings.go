package main

import (
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/pflag"

	"kvd/bench"
	"kvd/lsm"
)

// settings are the flags. They are fixed once the target is open.
type settings struct {
	target     string
	zone       string
	keys, ops  countFlag
	keyBytes   int
	valueBytes int
	format     bench.ValueFormat
	workers    int
	duration   time.Duration
	warmup     time.Duration
	rate       float64
	readRatio  float64
	scanKeys   int
	seed       uint64
	durability durabilityFlag
	verify     bool
	noLoad     bool
	json, html string
	cacheMB    int
	network    networkSettings
	r, w       levelFlag // of a cluster

	flags  *pflag.FlagSet
	scheme string   // of the target; open replaces kvd with quic or cluster
	addrs  []string // of the target
}

func (s *settings) addTo(f *pflag.FlagSet) {
	s.keys = 1_000_000
	s.keyBytes = 16
	s.valueBytes = 100
	s.flags = f
	f.SortFlags = false

	f.StringVar(&s.target, "target", defaultTarget(),
		"kvd://HOST[:PORT][,...][?OPTIONS] (the URL of the Go client; flags override its "+
			"options), quic://HOST:PORT (one node), cluster://HOST:PORT[,...] or embedded:DIR "+
			"(default: $KVD_TARGET, or else $KVD_ADDR, or else quic://127.0.0.1:7400)")
	f.Lookup("target").DefValue = "" // the help must not print a password from the environment
	f.StringVar(&s.zone, "zone", "", "prefer the replicas in this zone (cluster targets only)")
	f.Var(&s.r, "r", "read quorum (cluster targets only)")
	f.Var(&s.w, "w", "write quorum (cluster targets only)")

	f.Var(&s.keys, "keys", "number of keys, such as 500k or 10M")
	f.Var((*sizeFlag)(&s.keyBytes), "key-size", "bytes per key, not counting its prefix on a node")
	f.Var((*sizeFlag)(&s.valueBytes), "value-size",
		"bytes per value, such as 100, 1k (1,000) or 1KiB (1,024)")
	f.Var(&s.format, "value-format", "content of a value after its 20-byte header: half-random "+
		"or json; both compress to about half, but json takes longer to decompress")

	f.IntVar(&s.workers, "workers", 16, "number of concurrent operations")
	f.DurationVar(&s.duration, "duration", 0,
		"how long each workload runs (default 10s, unless --ops is given; a fill writes every "+
			"key, and each worker of fullscan makes one pass)")
	f.Var(&s.ops, "ops", "total number of operations per workload")
	f.Float64Var(&s.rate, "rate", 0, "operations to start per second; latency is measured from "+
		"the time at which each operation was due to start (default: as fast as possible)")
	f.DurationVar(&s.warmup, "warmup", 0, "warm-up time before each workload is measured")

	f.Var(&s.durability, "durability", "what an acknowledged write survives: "+
		"sync (power loss), async (process crash), nosync (a clean shutdown)")
	f.Float64Var(&s.readRatio, "read-ratio", 0.5, "fraction of reads in the mixed workload")
	f.IntVar(&s.scanKeys, "scan-keys", 10, "pairs per scan")
	f.Uint64Var(&s.seed, "seed", 1, "random seed for keys, values and their order")
	f.BoolVar(&s.verify, "verify", false,
		"check every value read; fail on the first wrong or missing value")
	f.BoolVar(&s.noLoad, "no-load", false, "skip loading the keys before a read workload; with "+
		"this flag, --verify ignores keys that were already missing when the workload started")

	f.StringVar(&s.json, "json", "", "write the results to this file as JSON (- = stdout)")
	f.StringVar(&s.html, "html", "", "write the results to this file as an HTML report with charts")
	f.IntVar(&s.cacheMB, "cache", 64, "block cache size of an embedded target, in MiB")
	s.network.addTo(f)
}

// defaultTarget returns the default of --target. It honors KVD_ADDR, as the kvd command does.
func defaultTarget() string {
	if target := os.Getenv("KVD_TARGET"); target != "" {
		return target
	}
	if addr := os.Getenv("KVD_ADDR"); strings.Contains(addr, ",") {
		return "cluster://" + addr
	} else if addr != "" {
		return "quic://" + addr
	}
	return "quic://127.0.0.1:7400"
}

// checkPaths rejects a leading ~ that the shell did not expand, which would name a directory "~".
func (s *settings) checkPaths() error {
	dir, _ := strings.CutPrefix(s.target, "embedded:")
	for _, path := range []string{dir, s.json, s.html, s.network.tls, s.network.knownNodes,
		s.network.tokenFile} {
		if strings.HasPrefix(path, "~") {
			return usagef("%s: ~ is not expanded; use the full path, or ./%[1]s", path)
		}
	}
	return nil
}

// check validates the flags before anything is opened.
func (s *settings) check(workloads []string) error {
	switch {
	case s.keys == 0:
		return usagef("--keys must be at least 1")
	case s.workers < 1:
		return usagef("--workers %d: must be at least 1", s.workers)
	case s.valueBytes < 0 || s.valueBytes > lsm.MaxValueBytes:
		return usagef("--value-size %d: must be 0 to %d bytes", s.valueBytes, lsm.MaxValueBytes)
	case s.duration < 0 || s.warmup < 0:
		return usagef("--duration and --warmup cannot be negative")
	case s.rate < 0 || s.readRatio < 0 || s.readRatio > 1:
		return usagef("--rate must not be negative, and --read-ratio must be between 0 and 1")
	case s.scanKeys < 1:
		return usagef("--scan-keys %d: must be at least 1", s.scanKeys)
	case s.cacheMB < 0 || s.cacheMB > 1<<20:
		return usagef("--cache %d: must be 0 to %d MiB", s.cacheMB, 1<<20)
	}

	if err := s.parseTarget(); err != nil {
		return err
	}
	if err := s.checkPaths(); err != nil {
		return err
	}
	if s.json != "-" {
		if err := checkReportFile("json", s.json, jsonMark); err != nil {
			return err
		}
	}
	if err := checkReportFile("html", s.html, htmlMark); err != nil {
		return err
	}
	return s.checkSupport(workloads)
}

// checkSupport rejects the workloads that the target is known not to support.
func (s *settings) checkSupport(workloads []string) error {
	for _, name := range workloads {
		switch w, _ := bench.WorkloadByName(name); {
		case w.Changes() && !s.isCluster() && s.scheme != "kvd":
			return usagef("%s requires a cluster target: --target cluster://HOST:PORT", name)
		case w.Share[bench.Ping] > 0 && s.scheme == "embedded":
			return usagef("%s requires a node: an embedded target cannot be pinged", name)
		case w.Transfers() && s.keys < 2:
			return usagef("%s requires --keys of at least 2", name)
		}
	}
	return nil
}

func (s *settings) isCluster() bool { return s.scheme == "cluster" }

// isLinearizable reports whether w writes to a linearizable bucket, which always syncs its writes
// on a majority of the replicas.
func (s *settings) isLinearizable(w bench.Workload) bool {
	return w.Changes() || w.Transfers() && s.scheme != "embedded"
}

// ignoredFlags returns a warning for each flag on the command line that does not take effect.
func (s *settings) ignoredFlags(names []string) (warnings []string) {
	ignored := func(isIgnored bool, flags, why string) {
		for flag := range strings.FieldsSeq(flags) {
			if isIgnored && s.flags.Changed(strings.TrimPrefix(flag, "--")) {
				warnings = append(warnings, flag+" "+why)
			}
		}
	}

	var hasFill, hasOther, hasChanges, hasReads bool
	for _, name := range names {
		w, _ := bench.WorkloadByName(name)
		hasFill = hasFill || w.Fill
		hasOther = hasOther || !w.Fill
		hasChanges = hasChanges || s.isLinearizable(w)
		hasReads = hasReads || w.Share[bench.Read]+w.Share[bench.Scan] > 0
	}

	isEmbedded := s.scheme == "embedded"
	ignored(!s.isCluster(), "--r --w --zone", "has no effect without --target cluster://HOST:PORT")
	ignored(!isEmbedded, "--cache", "has no effect without --target embedded:DIR")
	ignored(isEmbedded, "--connections --lanes --timeout", "has no effect on an embedded target")
	ignored(hasChanges, "--r --w --durability", "has no effect on cas, counter and transfer")
	ignored(!slices.Contains(names, "mixed"), "--read-ratio", "affects only the workload mixed")
	ignored(!slices.Contains(names, "scan"), "--scan-keys", "affects only the workload scan")
	ignored(!hasOther, "--warmup", "has no effect on a fill")
	ignored(hasFill && s.ops > s.keys, "--ops", "exceeds --keys, but a fill writes each key once")
	ignored(s.verify && !hasReads, "--verify", "has no effect without a workload that reads")
	return warnings
}

// durabilityFlag is --durability.
type durabilityFlag lsm.Durability

var durabilityNames = [...]string{lsm.Sync: "sync", lsm.Async: "async", lsm.NoSync: "nosync"}

func (d *durabilityFlag) Set(s string) error {
	for i, name := range durabilityNames {
		if s == name {
			*d = durabilityFlag(i)
			return nil
		}
	}
	return errors.New("must be sync, async or nosync")
}

func (d *durabilityFlag) String() string { return durabilityNames[*d] }
func (d *durabilityFlag) Type() string   { return "class" }

// sizeFlag is a number of bytes: an integer in Go syntax, or a number with a unit.
type sizeFlag int

func (b *sizeFlag) Set(s string) error {
	if n, err := strconv.ParseInt(s, 0, 0); err == nil {
		*b = sizeFlag(n)
		return nil
	}
	// ParseBytes alone would read "1,5k" as 15k, and "1.5" as 1.
	n, err := humanize.ParseBytes(s)
	if err != nil || n > math.MaxInt || strings.Contains(s, ",") ||
		!strings.ContainsAny(s, "BKMGbkmg") {
		return errors.New("must be a size such as 100, 1k or 4KiB")
	}
	*b = sizeFlag(n)
	return nil
}

func (b *sizeFlag) String() string { return strconv.Itoa(int(*b)) }
func (b *sizeFlag) Type() string   { return "size" }

// countFlag is a count with an optional suffix or exponent: 1000, 500k, 10M, 1e6.
type countFlag uint64

func (c *countFlag) Set(s string) error {
	number := s
	factor := 1.0
	for suffix, f := range map[string]float64{"k": 1e3, "K": 1e3, "M": 1e6, "G": 1e9} {
		if cut, ok := strings.CutSuffix(s, suffix); ok {
			number = cut
			factor = f
		}
	}
	v, err := strconv.ParseFloat(number, 64)
	v *= factor
	if err != nil || v < 0 || v > 1<<53 || v != math.Trunc(v) {
		return fmt.Errorf("must be a whole number, such as 1000, 500k or 10M")
	}
	*c = countFlag(v)
	return nil
}

func (c *countFlag) String() string {
	switch v := uint64(*c); {
	case v > 0 && v%1e6 == 0:
		return fmt.Sprintf("%dM", v/1e6)
	case v > 0 && v%1e3 == 0:
		return fmt.Sprintf("%dk", v/1e3)
	default:
		return fmt.Sprint(v)
	}
}

func (c *countFlag) Type() string { return "count" }
