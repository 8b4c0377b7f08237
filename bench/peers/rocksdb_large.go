package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// rocksLarge is the db_bench equivalent of stageLarge.
func rocksLarge(s *session) error {
	dir := filepath.Join(s.Dir, "large")
	defer os.RemoveAll(dir)
	if err := s.rocksLoadLarge(dir, rowLargeLoad); err != nil {
		return err
	}
	for _, c := range largeReads {
		err := s.rocksReadLarge(dir, c.row, "readrandom", fmt.Sprintf("--threads=%d", c.readers))
		if err != nil {
			return err
		}
	}
	err := s.rocksReadLarge(dir, rowLargeMultiGet, "multireadrandom", "--multiread_batched=1",
		fmt.Sprintf("--batch_size=%d", multiGetKeys))
	if err != nil {
		return err
	}
	if !s.wants(sustainedRows(rowLargeOverwrite)...) {
		return nil
	}
	return s.rocksOverwriteLarge(dir, rowLargeOverwrite)
}

// rocksReadLarge runs one read row. Each row needs a new process, whose cache starts empty, so it
// runs the benchmark once as a warm-up before the measured run.
func (s *session) rocksReadLarge(dir, row, benchmark string, flags ...string) error {
	if !s.wants(row) {
		return nil
	}
	before := readCostNow(dir)
	cells, err := s.dbBench(dir, benchmark+","+benchmark, append(flags, "--use_existing_db=1",
		s.seconds(s.Cell), fmt.Sprintf("--seed=%d", s.Seed+s.newReadSeed()))...)
	if err != nil {
		return err
	}
	s.show(row, cells[len(cells)-1].rate)
	if row == rowLargeRead16 {
		reads := 0.0
		for _, c := range cells {
			reads += c.rate * c.seconds
		}
		s.showReadCost(dir, before, reads)
	}
	return nil
}

// rocksLoadLarge measures from the start of the process until the last SSTable was written, because
// db_bench does not time background work and sleeps for five seconds to wait for it. db_bench keeps
// the key order in memory, at eight bytes per key. That is not the engine's memory, so the limit is
// raised by that amount during the load.
func (s *session) rocksLoadLarge(dir, row string) error {
	all, err := s.amplify(dir, "load", func() (o outcome, err error) {
		if s.Group != nil {
			if err := s.Group.set(s.Limit + 8*int64(s.Keys)); err != nil {
				return o, err
			}
		}
		start := time.Now()
		cells, err := s.dbBench(dir, "filluniquerandom,waitforcompaction",
			"--manual_wal_flush=1")
		if err != nil {
			return o, err
		}
		if s.Group != nil {
			err = s.Group.set(s.Limit)
		}
		wrote := time.Duration(cells[0].seconds * float64(time.Second))
		return outcome{ops: s.keys, took: max(wrote, newestTable(dir).Sub(start))}, err
	})
	if err == nil && row != "" {
		s.show(row, all.rate())
	}
	return err
}

// rocksSustained is the db_bench equivalent of stageSustained.
func rocksSustained(s *session) error {
	if !s.wants(sustainedRows(rowSustained)...) {
		return nil
	}
	dir := filepath.Join(s.Dir, "sustained")
	defer os.RemoveAll(dir)
	if err := s.rocksLoadLarge(dir, ""); err != nil {
		return err
	}
	return s.rocksOverwriteLarge(dir, rowSustained)
}

func (s *session) rocksOverwriteLarge(dir, row string) error {
	seconds := filepath.Join(s.Dir, "seconds.csv")
	defer os.Remove(seconds)
	_, err := s.amplify(dir, "overwrite", func() (outcome, error) {
		unwatch := s.watch()
		cells, err := s.dbBench(dir, "overwrite,waitforcompaction", "--manual_wal_flush=1",
			"--use_existing_db=1", s.seconds(s.Sustain), "--histogram=1",
			"--report_interval_seconds=1", "--report_file="+seconds)
		unwatch()
		if err != nil {
			return outcome{}, err
		}
		c := cells[0]
		s.show(row, c.rate)
		s.showSteady(row, steady{
			windows: windowsOf(contents(seconds), sustainWindow(s.Sustain)),
			tail:    c.tail, longest: c.longest, slowWrites: c.slow,
		})
		return outcome{ops: uint64(c.rate * c.seconds)}, nil
	})
	return err
}

func newestTable(dir string) (newest time.Time) {
	walk(dir, func(path string, info os.FileInfo) {
		if filepath.Ext(path) == ".sst" && info.ModTime().After(newest) {
			newest = info.ModTime()
		}
	})
	return newest
}

// windowsOf averages the "second,operations" lines of db_bench's report file over complete windows.
func windowsOf(report string, window time.Duration) []float64 {
	width := max(1, int(window.Seconds()))
	var out []float64
	sum, seen := 0.0, 0
	for line := range strings.Lines(report) {
		_, ops, ok := strings.Cut(strings.TrimSpace(line), ",")
		v, err := strconv.ParseFloat(ops, 64)
		if !ok || err != nil {
			continue // the header line
		}
		sum += v
		if seen++; seen == width {
			out = append(out, sum/float64(width))
			sum, seen = 0, 0
		}
	}
	return out
}
