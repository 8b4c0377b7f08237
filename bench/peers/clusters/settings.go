package main

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
)

// settings are the flags.
type settings struct {
	tree, cache    string
	against, peers []string
	isUnordered    bool
	control        bool
	rounds, keys   int
	window         time.Duration
	burstLength    time.Duration
	clockGrace     time.Duration

	requests       []string
	nodes, callers []int

	conditions           []string
	loads                []int // percent
	roundTrip, syncDelay time.Duration

	cpuPercent int
	deadline   time.Duration

	rate, megabytes, pairs int
	memoryMiB, diskRate    int
	limit, pause           time.Duration
	standalone             bool
	watchers               int
}

func (s *settings) flags() *flag.FlagSet {
	f := flag.NewFlagSet("clusters", flag.ContinueOnError)
	f.StringVar(&s.tree, "new", "",
		"`commit or directory` to measure (default: the working tree of the current directory)")
	listFlag(f, &s.against, "against", "", "`commits or directories` to compare with", anyName)
	f.BoolVar(&s.control, "control", false,
		"measure the first build of -against twice, to show the noise; always on with bursts")
	f.StringVar(&s.cache, "cache", "",
		"`directory` for checkouts and binaries (default: kvd-clusters in the user's cache)")
	valueFlag(f, &s.clockGrace, "clock-grace", "", "build kvd to purge expired values this "+
		"`time` after a node starts, instead of ten minutes", duration)
	valueFlag(f, &s.rounds, "rounds", "1", "`number` of times to measure each store", positive)
	valueFlag(f, &s.window, "for", "2s", "`duration` of each measurement", duration)
	valueFlag(f, &s.burstLength, "burst", "50ms",
		"requests, ycsb, transfers, standalone, frontend, http: `duration` of a burst with "+
			"-against", duration)
	valueFlag(f, &s.keys, "keys", "20000",
		"`number` of keys that requests use (16 bytes; values have 100)", positive)

	choiceFlag(f, &s.peers, "peers", "",
		"requests, ycsb, transfers, standalone, frontend, http, tail, watch, failover: "+
			"other `stores`", peers)
	f.BoolVar(&s.isUnordered, "unordered", false,
		"frontend: start the new build with --unordered-pipelines")
	choiceFlag(f, &s.requests, "requests", "put,cas,get", "requests, ycsb: `types`", requestTypes)
	listFlag(f, &s.nodes, "nodes", "3", "requests, ycsb, overload: `numbers` of nodes", positive)
	listFlag(f, &s.callers, "callers", "64",
		"requests, ycsb, transfers, standalone, frontend, http: `numbers` of callers; "+
			"latency, overload, watch: callers that find the peak", positive)

	choiceFlag(f, &s.conditions, "conditions", "plain,distant,slow-disk", "latency: `list` of",
		conditions)
	listFlag(f, &s.loads, "loads", "10,50,80", "latency, overload: `percentages` of the peak",
		positive)
	valueFlag(f, &s.roundTrip, "round-trip", "20ms",
		"latency: round-trip `time` between distant nodes", duration)
	valueFlag(f, &s.syncDelay, "sync-delay", "10ms",
		"latency: `time` that the slow disk adds to each sync", duration)

	valueFlag(f, &s.cpuPercent, "cpu", "5",
		"overload: `percentage` of one core for each node, at least 5", positive)
	valueFlag(f, &s.deadline, "deadline", "1s", "overload: `time` limit of a request", duration)

	valueFlag(f, &s.rate, "rate", "1000", "`requests` per second of the steady load", positive)
	valueFlag(f, &s.megabytes, "mb", "300",
		"disk, tail, join, busyjoin, grow: `megabytes` of 1000-byte values", positive)
	valueFlag(f, &s.memoryMiB, "memory", "300",
		"disk: `MiB` of memory for each node, including the page cache", positive)
	valueFlag(f, &s.diskRate, "disk-rate", "",
		"tail: limit the disk to this many `MB/s`, and to 3,000 IOPS", positive)
	valueFlag(f, &s.pairs, "pairs", "", "import, expiry: `number` of pairs", positive)
	valueFlag(f, &s.limit, "limit", "1m",
		"join, busyjoin, expiry: `time` after which an incomplete measurement ends", duration)
	valueFlag(f, &s.pause, "pause", "30s", "watch: `time` with idle watchers", duration)
	valueFlag(f, &s.watchers, "watchers", "1000", "watch: `number` of idle watchers", positive)
	f.BoolVar(&s.standalone, "standalone", false,
		"grow, tail: start from a standalone node, not from a cluster of one (not with ac710e0)")
	return f
}

// valueFlag defines a flag whose value is checked by parse.
func valueFlag[T any](f *flag.FlagSet, to *T, name, initial, usage string,
	parse func(string) (T, error)) {
	if initial != "" {
		*to, _ = parse(initial)
		usage += " (default " + initial + ")"
	}
	f.Func(name, usage, func(text string) (err error) {
		*to, err = parse(text)
		return err
	})
}

// listFlag defines a flag whose value is a comma-separated list.
func listFlag[T any](f *flag.FlagSet, to *[]T, name, initial, usage string,
	parse func(string) (T, error)) {
	valueFlag(f, to, name, initial, usage, func(text string) (list []T, _ error) {
		for item := range strings.SplitSeq(text, ",") {
			v, err := parse(item)
			if err != nil {
				return nil, err
			}
			list = append(list, v)
		}
		return list, nil
	})
}

// choiceFlag defines a flag whose value is a list of keys of choices.
func choiceFlag[T any](f *flag.FlagSet, to *[]string, name, initial, usage string,
	choices map[string]T) {
	names := strings.Join(slices.Sorted(maps.Keys(choices)), ", ")
	listFlag(f, to, name, initial, usage+": "+names, func(item string) (string, error) {
		if _, ok := choices[item]; !ok {
			return "", fmt.Errorf("%q is not one of %s", item, names)
		}
		return item, nil
	})
}

func anyName(text string) (string, error) {
	if text == "" {
		return "", errors.New("a name is empty")
	}
	return text, nil
}

func positive(text string) (int, error) {
	n, err := strconv.Atoi(text)
	if err != nil || n < 1 {
		return 0, fmt.Errorf("%q is not a positive integer", text)
	}
	return n, nil
}

func duration(text string) (time.Duration, error) {
	d, err := time.ParseDuration(text)
	if err != nil || d <= 0 {
		return 0, fmt.Errorf("%q is not a positive duration, such as 2s", text)
	}
	return d, nil
}
