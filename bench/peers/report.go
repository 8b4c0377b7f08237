package main

import (
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
)

// report holds all measurements, in the form that --json writes.
type report struct {
	Machine  machine
	Config   config
	Rounds   int
	Engines  []string
	Measured []measured
}

// spread summarizes the results of one engine in one row across rounds.
type spread struct{ median, low, high float64 }

// spreadOf returns false if no round has a result for the row.
func (r *report) spreadOf(engine, name string) (spread, bool) {
	return r.over(engine, func(m measured) (float64, bool) { v, ok := m.Cells[name]; return v, ok })
}

// cpuOf is spreadOf for CPU time.
func (r *report) cpuOf(engine, name string) (spread, bool) {
	return r.over(engine, func(m measured) (float64, bool) { v, ok := m.CPU[name]; return v, ok })
}

// over summarizes one figure across the rounds of an engine. The function argument extracts that
// figure from a round, and reports whether the round has it.
func (r *report) over(engine string, of func(measured) (float64, bool)) (spread, bool) {
	var all []float64
	for _, m := range r.Measured {
		if v, ok := of(m); ok && m.Engine == engine {
			all = append(all, v)
		}
	}

	if len(all) == 0 {
		return spread{}, false
	}

	slices.Sort(all)
	mid := len(all) / 2
	median := all[mid]
	if len(all)%2 == 0 {
		median = (all[mid-1] + all[mid]) / 2
	}
	return spread{median, all[0], all[len(all)-1]}, true
}

// ours is the engine that all ratios refer to. rival is the peer that gets its own ratio column.
const (
	ours  = "kvd"
	rival = "pebble"
)

// even is the largest deviation of a ratio from 1 that counts as a tie.
const even = 0.03

// ratios compares ours with the best peer and with rival in one row. Above 1, ours is better. Zero
// means unknown.
type ratios struct {
	best, rival float64
	bestName    string
}

func (r *report) ratiosOf(line row) ratios {
	var out ratios
	own, ok := r.spreadOf(ours, line.name)
	if !ok || own.median == 0 {
		return out
	}

	for _, e := range r.Engines {
		peer, ok := r.spreadOf(e, line.name)
		// A variant of kvd, such as kvd-blob, is not a peer.
		if !ok || strings.HasPrefix(e, ours) || peer.median == 0 {
			continue
		}

		ratio := own.median / peer.median
		// For a cost, such as a latency, lower is better.
		if line.cost {
			ratio = 1 / ratio
		}
		if e == rival {
			out.rival = ratio
		}
		if out.best == 0 || ratio < out.best {
			out.best = ratio
			out.bestName = e
		}
	}

	return out
}

// mark summarizes the ratio to the best peer in one word.
func mark(ratio float64) string {
	switch {
	case ratio == 0:
		return ""
	case ratio > 1+even:
		return "leads"
	case ratio < 1-even:
		return "TRAILS"
	}
	return "even"
}

// table is a grid of text whose first row is the header.
type table [][]string

func (r *report) measuredRows() []row {
	var out []row
	for _, line := range r.Config.rows() {
		for _, e := range r.Engines {
			if _, ok := r.spreadOf(e, line.name); ok {
				out = append(out, line)
				break
			}
		}
	}
	return out
}

// main returns the table of the medians, with the ratios of ours to the peers.
func (r *report) main() table {
	head := []string{"kops/s (latency: us)"}
	for _, e := range r.Engines {
		head = append(head, r.heading(e))
	}
	t := table{append(head, ours+"/best", "best peer", ours+"/"+rival, "")}
	for _, line := range r.measuredRows() {
		cells := []string{line.title}
		for _, e := range r.Engines {
			cells = append(cells, r.cell(e, line))
		}
		q := r.ratiosOf(line)
		t = append(t, append(cells, ratio(q.best), q.bestName, ratio(q.rival), mark(q.best)))
	}
	return t
}

// heading adds an asterisk to engines that load with stronger durability than ours. Such an engine
// lacks the class buffered, in which a crash of the process may lose writes; see class.
func (r *report) heading(name string) string {
	if e, err := engineNamed(name); err == nil && e.loadClass() != buffered {
		return name + "*"
	}
	return name
}

// cell formats a median: a cost as it is, and a rate in thousands per second.
func (r *report) cell(engine string, line row) string {
	v, ok := r.spreadOf(engine, line.name)
	if !ok {
		return "-"
	}
	if line.cost {
		return significant(v.median)
	}
	return significant(v.median / 1e3)
}

// spreads returns the table of the lowest and highest round, as percentages of the median.
func (r *report) spreads() table {
	head := []string{"min..max, % of the median"}
	t := table{append(head, r.Engines...)}
	for _, line := range r.measuredRows() {
		cells := []string{line.title}
		for _, e := range r.Engines {
			v, ok := r.spreadOf(e, line.name)
			if !ok || v.median == 0 {
				cells = append(cells, "-")
				continue
			}
			cells = append(cells,
				fmt.Sprintf("%.0f..%.0f", 100*v.low/v.median, 100*v.high/v.median))
		}
		t = append(t, cells)
	}

	return t
}

// costs returns the table of CPU time per operation. Its ratio is also above 1 where ours is
// better.
func (r *report) costs() table {
	head := append([]string{"CPU us per operation"}, r.Engines...)
	t := table{append(head, rival+"/"+ours)}
	for _, line := range r.measuredRows() {
		cells, any := r.cells(line.title, significant, func(m measured) (float64, bool) {
			v, ok := m.CPU[line.name]
			return v, ok
		})
		own, _ := r.cpuOf(ours, line.name)
		peer, _ := r.cpuOf(rival, line.name)
		q := 0.0
		if own.median > 0 {
			q = peer.median / own.median
		}
		if any {
			t = append(t, append(cells, ratio(q)))
		}
	}

	return t
}

// collected returns the table of the garbage collector's share of CPU time, which shows the cost of
// an engine's allocations.
func (r *report) collected() table {
	t := table{append([]string{"GC % of CPU"}, r.Engines...)}
	tenths := func(v float64) string { return fmt.Sprintf("%.1f", v) }
	for _, line := range r.measuredRows() {
		cells, any := r.cells(line.title, tenths, func(m measured) (float64, bool) {
			v, ok := m.GC[line.name]
			return v, ok
		})
		if any {
			t = append(t, cells)
		}
	}
	return t
}

// factsTable returns the table of the supplementary figures, such as sizes; see facts.
func (r *report) factsTable() table {
	t := table{append([]string{"beside the rows"}, r.Engines...)}
	for _, f := range facts() {
		cells, any := r.cells(f, significant, func(m measured) (float64, bool) {
			v, ok := m.Cells[f]
			return v, ok
		})
		if any {
			t = append(t, cells)
		}
	}
	return t
}

// cells returns a table row with each engine's median, and whether any engine has a result.
func (r *report) cells(title string, format func(float64) string,
	of func(measured) (float64, bool),
) (line []string, any bool) {
	line = []string{title}
	for _, e := range r.Engines {
		v, ok := r.over(e, of)
		if !ok {
			line = append(line, "-")
			continue
		}
		any = true
		line = append(line, format(v.median))
	}
	return line, any
}

func ratio(v float64) string {
	if v == 0 {
		return "-"
	}
	return fmt.Sprintf("%.2f", v)
}

// significant formats v with about three significant digits.
func significant(v float64) string {
	switch {
	case v >= 100:
		return fmt.Sprintf("%.0f", v)
	case v >= 10:
		return fmt.Sprintf("%.1f", v)
	}
	return fmt.Sprintf("%.2f", v)
}

// header returns the lines that describe the machine, the data and each engine's settings.
func (r *report) header() []string {
	m := r.Machine
	c := r.Config
	lines := []string{
		fmt.Sprintf("machine: %s, %d cores, %.0f GB, Linux %s; load average %s at the start",
			m.CPU, m.Cores, m.MemoryGB, m.Kernel, m.Load),
		fmt.Sprintf("build: %s GOMAXPROCS=%d %s", m.Go, m.GOMAXPROCS, m.Build),
		fmt.Sprintf("data: %d keys of 16 B, %v values of %d B that compress to half, seed %d",
			c.Keys, c.valueFormat(), c.ValueBytes, c.Seed),
		fmt.Sprintf("each engine: %s; %d rounds, %v per timed row", c.options(), r.Rounds, c.Cell),
		"memory of each engine, page cache included: " + limited(c.Limit),
		fmt.Sprintf("inside every clock: %.0f ns to make a pair, %.0f ns to make a key",
			m.WriteNanos, m.ReadNanos),
	}

	if slices.ContainsFunc(rowNames(r.measuredRows()), usesDataSize) {
		lines = append(lines, fmt.Sprintf("data of sustained and raftlog: --data %d --passes %d",
			c.DataBytes>>20, c.Passes))
	}
	if c.RocksDBOptions != "" {
		lines = append(lines, "additional RocksDB options: "+c.RocksDBOptions)
	}

	for _, name := range r.Engines {
		e, err := engineNamed(name)
		if err != nil {
			continue
		}
		var acks []string
		for c := buffered; c <= synced; c++ {
			if a, ok := e.acks[c]; ok {
				acks = append(acks, fmt.Sprintf("%v = %s", c, a))
			}
		}
		version := m.Versions[name]
		lines = append(lines, strings.TrimSpace(name+" "+version)+": "+strings.Join(acks, "; "))
	}

	return lines
}

// options describes the options that all engines have in common.
func (c *config) options() string {
	if c.Defaults {
		return fmt.Sprintf("its default options, with any block cache raised to at least %d MiB",
			defaultCacheBytes>>20)
	}
	return fmt.Sprintf("%d MiB cache, %d MiB memtable, 4 KiB blocks, snappy, 10-bit filters",
		c.CacheBytes>>20, c.MemtableBytes>>20)
}

func limited(bytes int64) string {
	if bytes == 0 {
		return "not limited"
	}
	return fmt.Sprintf("at most %d MiB", bytes>>20)
}

// notes returns the report's footnotes, such as failures and skipped rows, without duplicates.
func (r *report) notes() []string {
	out := []string{
		"* has no buffered class: its unsynced rows survive kill -9, ours need not",
	}
	if !r.Config.Large && !r.Config.Defaults {
		out = append(out, "left = as the load left it, background work over; "+
			"compacted = after a full compaction")
	}

	seen := map[string]bool{}
	add := func(s string) {
		if !seen[s] {
			seen[s] = true
			out = append(out, s)
		}
	}

	for _, name := range r.Engines {
		for _, m := range r.Measured {
			if m.Engine != name {
				continue
			}
			for _, n := range m.Notes {
				add(name + ": " + n)
			}
			if m.Failed != "" {
				add(fmt.Sprintf("%s FAILED in round %d: %s", name, m.Round, m.Failed))
			}
			// factForeign is the CPU time of other programs during the session, in percent of a
			// core.
			if f := m.Cells[factForeign]; f > 10 {
				add(fmt.Sprintf("%s, round %d: other programs used %.0f %% of a core: "+
					"the figures are unsafe", name, m.Round, f))
			}
		}

		if e, err := engineNamed(name); err == nil {
			for _, line := range r.Config.rows() {
				if why, ok := e.skip[line.name]; ok && r.Config.Rows.has(line.name) {
					add(fmt.Sprintf("%s, %s: %s", name, line.title, why))
				}
			}
		}
	}

	return out
}

// tables returns the tables in the order in which they are printed.
func (r *report) tables() []table {
	t := []table{r.main()}
	if r.Rounds > 1 {
		t = append(t, r.spreads())
	}
	return append(t, r.costs(), r.collected(), r.factsTable())
}

func (r *report) text() string {
	var b strings.Builder
	for _, l := range r.header() {
		fmt.Fprintln(&b, l)
	}

	for _, t := range r.tables() {
		fmt.Fprintln(&b)
		w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
		for _, cells := range t {
			fmt.Fprintln(w, strings.Join(cells, "\t"))
		}
		_ = w.Flush() // a strings.Builder does not fail
	}

	fmt.Fprintln(&b)
	for _, n := range r.notes() {
		fmt.Fprintln(&b, n)
	}
	return b.String()
}

func (r *report) markdownText() string {
	var b strings.Builder
	bullets := func(lines []string) {
		for _, l := range lines {
			fmt.Fprintln(&b, "-", strings.ReplaceAll(l, "*", `\*`))
		}
		fmt.Fprintln(&b)
	}

	bullets(r.header())
	for _, t := range r.tables() {
		for i, cells := range t {
			fmt.Fprintf(&b, "| %s |\n", strings.Join(cells, " | "))
			if i == 0 {
				fmt.Fprintf(&b, "|---%s\n", strings.Repeat("|---:", len(cells)-1)+"|")
			}
		}
		fmt.Fprintln(&b)
	}
	bullets(r.notes())
	return b.String()
}

func (r *report) writeJSON(path string) error {
	encoded, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(path, append(encoded, '\n'), 0o644)
}
