package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// minKeys is the smallest number of keys that gives meaningful results.
const minKeys = 1000

// plan holds the parsed command line.
type plan struct {
	config
	engines        []string
	rounds         int
	json, markdown string
}

func main() {
	if childMain() {
		return
	}

	p, err := parse(os.Args[1:])
	switch {
	case errors.Is(err, flag.ErrHelp):
		return
	case err != nil:
		fmt.Fprintln(os.Stderr, "peers:", err)
		os.Exit(2)
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	if err := run(ctx, p); err != nil {
		fmt.Fprintln(os.Stderr, "peers:", err)
		stop()
		os.Exit(1)
	}
}

func parse(args []string) (plan, error) {
	var p plan
	var names, rows string
	var quick bool
	var cacheMB, memtableMB, pretouchGB, limitMB, dataMB int64
	f := flag.NewFlagSet("peers", flag.ContinueOnError)
	f.IntVar(&p.Keys, "keys", 1_000_000, "pairs to load")
	f.IntVar(&p.ValueBytes, "value", 100, "bytes of a value (at least 20)")
	f.IntVar(&p.rounds, "rounds", 2, "rounds; the table shows medians")
	f.StringVar(&names, "engines", "", "comma-separated engines to run (default all)")
	f.StringVar(&rows, "rows", "", "comma-separated substrings of row names (default all)")
	f.StringVar(&p.json, "json", "", "also write every figure to this file")
	f.StringVar(&p.markdown, "markdown", "", "also write the table to this file")
	f.StringVar(&p.Dir, "dir", "", "parent of the databases' directory (default the temporary one)")
	f.BoolVar(&quick, "quick", false, "100,000 keys, half a second per cell; a smoke test only")
	f.Int64Var(&cacheMB, "cache", 256, "block cache of every engine, MiB")
	f.Int64Var(&memtableMB, "memtable", 64, "memtable of every engine, MiB")
	f.Int64Var(&pretouchGB, "pretouch", 8, "memory to touch before each engine, GiB")
	f.DurationVar(&p.Cell, "cell", 2*time.Second, "duration of each timed row")
	f.DurationVar(&p.Cap, "cap", 0,
		"a row that runs by count is cut off after this (default 10s, with --large 24h)")
	f.BoolVar(&p.Large, "large", false, "run only the larger-than-memory rows")
	f.BoolVar(&p.Paged, "paged", false,
		"run only the larger-than-memory reads, with filters and indexes within --cache")
	f.BoolVar(&p.Defaults, "defaults", false,
		"run only the bulk rows, with JSON values and the default options of each engine")
	f.Int64Var(&limitMB, "limit", 0, "memory of each engine with its page cache, MiB (0: any)")
	f.DurationVar(&p.Sustain, "sustain", 10*time.Minute, "duration of the row large-overwrite")
	f.Int64Var(&dataMB, "data", 4096, "uncompressed data of the sustained and raftlog rows, MiB")
	f.IntVar(&p.Passes, "passes", 2, "overwrites per key in the sustained rows")
	f.DurationVar(&p.Rest, "rest", 6*time.Second, "idle time before the size at rest is measured")
	f.StringVar(&p.RocksDBOptions, "rocksdb-options", "", "overrides, as name=value;name=value")
	f.Float64Var(&p.Pace, "pace", 100_000, "writes per second beside the reader of paced rows")
	f.Uint64Var(&p.Seed, "seed", 1, "random seed for keys, values and their order")

	if err := f.Parse(args); err != nil {
		return p, err
	}
	if f.NArg() > 0 {
		return p, fmt.Errorf("unexpected argument %q", f.Arg(0))
	}

	if p.Defaults {
		if err := checkFlagsOfDefaults(f); err != nil {
			return p, err
		}
	}

	if quick {
		p.Keys = min(p.Keys, 100_000)
		p.Cell = min(p.Cell, 500*time.Millisecond)
	}

	p.CacheBytes = cacheMB << 20
	p.MemtableBytes = memtableMB << 20
	p.Pretouch = pretouchGB << 30
	p.Limit = limitMB << 20
	p.DataBytes = dataMB << 20
	p.Large = p.Large || p.Paged
	if p.Large || p.Limit > 0 {
		p.Pretouch = 0 // the page cache would reclaim the touched memory anyway
	}

	if p.Cap == 0 {
		p.Cap = 10 * time.Second
		if p.Large {
			p.Cap = 24 * time.Hour
		}
	}

	p.Rows = split(rows)
	p.engines = split(names)
	if p.engines == nil {
		for _, e := range engines() {
			if !p.Defaults || !e.separatesValues {
				p.engines = append(p.engines, e.name)
			}
		}
	}
	return p, p.check()
}

// checkFlagsOfDefaults rejects the flags that would have no effect with --defaults.
func checkFlagsOfDefaults(f *flag.FlagSet) (err error) {
	f.Visit(func(given *flag.Flag) {
		switch given.Name {
		case "cache", "memtable", "large", "paged":
			err = fmt.Errorf("--defaults cannot be combined with --%s", given.Name)
		}
	})
	return err
}

func (p *plan) check() error {
	switch {
	case p.Keys < minKeys:
		return fmt.Errorf("%d keys are too few: at least %d", p.Keys, minKeys)
	case p.ValueBytes < 20 || p.ValueBytes > 1<<20:
		return fmt.Errorf("values of %d bytes: 20 to 1048576", p.ValueBytes)
	case p.rounds < 1:
		return fmt.Errorf("%d rounds: at least 1", p.rounds)
	case p.Pretouch < 0:
		return errors.New("pretouch cannot be negative")
	case p.CacheBytes < 1<<20 || p.MemtableBytes < 1<<20:
		return errors.New("cache and memtable need at least 1 MiB")
	case p.Cell <= 0 || p.Cap <= 0 || p.Sustain <= 0:
		return errors.New("cell, cap and sustain must be positive")
	case p.DataBytes < 1 || p.Passes < 1 || p.Rest < 0:
		return errors.New("data and passes must be positive, and rest cannot be negative")
	case p.Pace <= 0:
		return errors.New("the pace must be above 0")
	case p.Limit < 0:
		return errors.New("the limit cannot be negative")
	}

	for _, n := range p.engines {
		if _, err := engineNamed(n); err != nil {
			return err
		}
		if p.Paged && n != "kvd" && n != "rocksdb" {
			return errors.New("--paged needs --engines with only kvd, rocksdb or both")
		}
	}

	known := false
	for _, r := range p.rows() {
		known = known || p.Rows.has(r.name)
	}
	if !known {
		return fmt.Errorf("no row matches %q", strings.Join(p.Rows, ","))
	}
	return nil
}

func split(s string) []string {
	if s == "" {
		return nil
	}
	return strings.Split(s, ",")
}

// run measures all engines and prints the report. If an engine fails, its remaining cells stay
// empty, and run returns the error after printing the report.
func run(ctx context.Context, p plan) error {
	// Each round deletes a directory that is named after its engine, and --dir may have such a one.
	if p.Dir != "" {
		if err := os.MkdirAll(p.Dir, 0o755); err != nil {
			return err
		}
	}
	dir, err := os.MkdirTemp(p.Dir, "peers")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	p.Dir = dir

	d, err := newData(p.config)
	if err != nil {
		return err
	}

	if p.Paged {
		if err := p.loadOnce(ctx); err != nil {
			return err
		}
	}

	r := report{Machine: describe(d), Config: p.config, Rounds: p.rounds, Engines: p.engines}
	failures := p.rotate(ctx, &r)
	fmt.Print(r.text())
	if p.markdown != "" {
		err := os.WriteFile(p.markdown, []byte(r.markdownText()), 0o644)
		failures = append(failures, err)
	}
	if p.json != "" {
		failures = append(failures, r.writeJSON(p.json))
	}
	return errors.Join(failures...)
}

// rotate runs the rounds. It rotates the order of the engines between rounds, so that no engine is
// always first after a pause or always last on a full disk.
func (p *plan) rotate(ctx context.Context, r *report) (failures []error) {
	start := time.Now()
	for round := range p.rounds {
		for i := range p.engines {
			if ctx.Err() != nil {
				return append(failures, ctx.Err())
			}

			c := p.config
			c.Round = round + 1
			c.Engine = p.engines[(i+round*max(1, len(p.engines)/2))%len(p.engines)]
			c.Dir = filepath.Join(p.Dir, c.Engine)
			syscall.Sync() // flush the previous engine's dirty pages

			if c.Pretouch > 0 {
				if _, err := runSession(ctx, c, func(record) {}); err != nil {
					return append(failures, err)
				}
				c.Pretouch = 0
			}

			m, err := runSession(ctx, c, func(rec record) {
				if rec.Note != "" {
					progressf("%-10s %s", c.Engine, rec.Note)
					return
				}
				progressf("[%4.0fs] round %d %-10s %-24s %14.1f", time.Since(start).Seconds(),
					c.Round, c.Engine, rec.Name, rec.Value)
			})

			if err != nil {
				err = fmt.Errorf("%s, round %d: %w", c.Engine, c.Round, err)
				progressf("%v", err)
				failures = append(failures, err)
			}

			r.Measured = append(r.Measured, m)
			// With --paged, all rounds read the database that loadOnce has written.
			if !p.Paged || c.Round == p.rounds {
				failures = append(failures, os.RemoveAll(c.Dir))
			}
		}
	}

	return failures
}

func progressf(format string, a ...any) { fmt.Fprintf(os.Stderr, format+"\n", a...) }
