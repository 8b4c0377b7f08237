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
	rounds, keys   int
	window         time.Duration

	requests       []string
	nodes, callers []int
}

func (s *settings) flags() *flag.FlagSet {
	f := flag.NewFlagSet("clusters", flag.ContinueOnError)
	f.StringVar(&s.tree, "new", "",
		"`commit or directory` to measure (default: the working tree of the current directory)")
	listFlag(f, &s.against, "against", "", "`commits or directories` to compare with", anyName)
	f.StringVar(&s.cache, "cache", "",
		"`directory` for checkouts and binaries (default: kvd-clusters in the user's cache)")
	valueFlag(f, &s.rounds, "rounds", "1", "`number` of times to measure each store", positive)
	valueFlag(f, &s.window, "for", "2s", "`duration` of each measurement", duration)
	valueFlag(f, &s.keys, "keys", "20000",
		"`number` of keys that requests use (16 bytes; values have 100)", positive)

	choiceFlag(f, &s.peers, "peers", "", "requests, ycsb: other `stores`", peers)
	choiceFlag(f, &s.requests, "requests", "put,cas,get", "requests, ycsb: `types`", requestTypes)
	listFlag(f, &s.nodes, "nodes", "3", "requests, ycsb: `numbers` of nodes", positive)
	listFlag(f, &s.callers, "callers", "64", "requests, ycsb: `numbers` of callers", positive)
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
