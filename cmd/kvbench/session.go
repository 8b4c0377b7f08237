package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"kvd/bench"
	"kvd/lsm"
	"kvd/lsm/procs"
	"kvd/replication/client"
)

// store is a bench.Target with the additional methods that a session needs. It is implemented by
// embedded, node and cluster.
type store interface {
	bench.Target
	bench.Bank
	bench.Reporter
	remote() bool
	// warnings describes how the store differs from what the command line suggests.
	warnings() []string
	// withDurability returns a view of the store that writes with durability d. The view shares the
	// store's resources and must not be closed.
	withDurability(d lsm.Durability) bench.Target
}

// open opens the target. A kvd:// target is tried as a cluster first, and as a standalone node if
// its only address is not a member of one.
func open(ctx context.Context, s *settings) (store, error) {
	if dir, ok := strings.CutPrefix(s.target, "embedded:"); ok {
		return openEmbedded(ctx, dir, lsm.Durability(s.durability), int64(s.cacheMB)<<20)
	}
	if s.scheme != "quic" {
		st, err := dialCluster(ctx, s)
		if s.isCluster() || len(s.addrs) > 1 || !errors.Is(err, client.ErrNoCluster) {
			s.scheme = "cluster"
			return st, err
		}
		s.scheme = "quic"
	}
	return dialNode(ctx, s.addrs[0], lsm.Durability(s.durability), &s.network)
}

// session runs workloads sequentially on one store.
type session struct {
	*settings
	store    store
	ledger   *bench.Ledger // nil without --verify
	progress *progress
	stderr   io.Writer
	warnings []string // apply to every result
	report   bench.Report
}

// measure runs the workloads and writes the results, even if the session ends early.
func measure(ctx context.Context, s *settings, names []string, stdout, stderr io.Writer) error {
	if _, err := bench.NewKeyspace(uint64(s.keys), s.keyBytes, s.seed); err != nil {
		return &usageError{err}
	}
	if s.verify && s.valueBytes < bench.ValueHeaderBytes {
		return usagef("--verify requires values of at least %d bytes", bench.ValueHeaderBytes)
	}

	st, err := open(ctx, s)
	if err != nil {
		return err
	}
	if err := s.checkSupport(names); err != nil {
		return errors.Join(err, st.Close())
	}

	if st.remote() {
		go procs.Follow(ctx) // as in kvd; both ends of a connection benefit from it
	}

	m := &session{settings: s, store: st, progress: newProgress(stderr), stderr: stderr,
		report: bench.Report{Machine: bench.ReadMachine(), Results: []*bench.Result{}}}
	if s.verify {
		m.ledger = bench.NewLedger(uint64(s.keys), uint32(time.Now().Unix()))
	}

	m.warnings = append(st.warnings(), s.ignoredFlags(names)...)
	for _, warning := range m.warnings {
		fmt.Fprintf(stderr, "kvbench: warning: %s\n", warning)
	}

	for _, name := range names {
		if err = m.workload(ctx, name); err != nil {
			break
		}
	}

	err = errors.Join(err, st.Close())
	if len(m.report.Results) == 0 {
		return err
	}
	return errors.Join(m.write(stdout), err, m.failures())
}

// workload runs one workload, and first loads the keys if the workload needs them.
func (m *session) workload(ctx context.Context, name string) error {
	spec := m.spec(name)
	w, _ := bench.WorkloadByName(name)
	hasOtherFormat := false
	if w.NeedsData && !m.noLoad {
		if err := m.load(ctx, spec); err != nil {
			return err
		}
		hasOtherFormat = bench.HasOtherFormat(m.store, spec)
	}
	if w.Transfers() {
		if err := m.openAccounts(ctx, spec); err != nil {
			return err
		}
	}

	m.progress.begin(name)
	result, err := bench.Run(ctx, m.store, spec)
	m.progress.end()
	if w.Transfers() && err == nil {
		err = m.checkTotal(ctx, spec, result)
	}
	if result != nil && (result.Ops() > 0 || result.Errors() > 0) {
		if c, ok := m.store.(*cluster); ok {
			result.Cluster = c.describe(w)
		}
		if m.isLinearizable(w) {
			result.KeyPrefix = atomicPrefix
		} else if m.store.remote() {
			result.KeyPrefix = keyPrefix
		}
		if hasOtherFormat {
			result.Warnings = append(result.Warnings, fmt.Sprintf("the stored values are not in "+
				"the format %s; run fillrandom to store values of this format", m.format))
		}
		result.Warnings = append(result.Warnings, m.warnings...)
		m.report.Results = append(m.report.Results, result)
	}

	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

func (m *session) spec(name string) bench.Spec {
	// In a Spec, 0 selects the default, and a negative number means zero.
	ratio := cmp.Or(m.readRatio, -1)
	valueBytes := cmp.Or(m.valueBytes, -1)
	spec := bench.Spec{
		Workload: name, Keys: uint64(m.keys), KeyBytes: m.keyBytes, ValueBytes: valueBytes,
		ValueFormat: m.format, Workers: m.workers, Duration: m.duration, Ops: uint64(m.ops),
		Rate: m.rate, Warmup: m.warmup, ReadRatio: ratio, ScanKeys: m.scanKeys, Seed: m.seed,
		Ledger: m.ledger, Target: m.target, Durability: m.durability.String(),
		Remote: m.store.remote(), Unordered: m.isCluster(), Progress: m.progress.interval,
		// A workload that repeated the choices of an earlier one would find its keys in the cache.
		Stream: uint32(len(m.report.Results)),
	}

	w, _ := bench.WorkloadByName(name)
	if m.isLinearizable(w) {
		spec.Durability = durabilityNames[lsm.Sync]
	}
	if w.Changes() || w.Transfers() {
		spec.Ledger = nil // they read none of the loaded keys
	}
	return spec
}

// load writes the keys unless they already exist. Values of another size stay, because the user may
// want to verify them or may lack the right to write; the result then has a warning. It uses Async
// durability, because Settle flushes an engine or a single node afterwards.
func (m *session) load(ctx context.Context, spec bench.Spec) error {
	loaded, err := bench.Loaded(m.store, spec)
	if err != nil {
		return fmt.Errorf("checking whether the keys exist: %w", err)
	}
	if loaded {
		return nil
	}

	fmt.Fprintf(m.stderr, "%s needs existing keys: loading %s keys first "+
		"(--no-load skips this)\n", spec.Workload, m.keys.String())
	name := spec.Workload
	spec.Workload = "fillrandom"
	spec.Ops = 0
	spec.Duration = 0
	spec.Rate = 0
	spec.Workers = max(spec.Workers, 16)
	if spec.Ledger != nil {
		spec.Workers = min(spec.Workers, int(min(spec.Keys, 1<<14)))
	}

	m.progress.begin("loading")
	result, err := bench.Run(ctx, m.store.withDurability(lsm.Async), spec)
	m.progress.end()
	if err != nil {
		return fmt.Errorf("loading for %s: %w", name, err)
	}
	if n := result.Errors(); n > 0 {
		return fmt.Errorf("loading for %s: %d writes failed; first error: %s", name, n,
			result.FirstError)
	}
	return nil
}

// write writes the report to stdout and to the files that --json and --html name.
func (m *session) write(stdout io.Writer) error {
	m.report.ComparePing()
	var err error
	switch m.json {
	case "-":
		return errors.Join(m.report.WriteJSON(stdout), writeFile(m.html, m.report.WriteHTML))
	default:
		err = writeFile(m.json, m.report.WriteJSON)
	}
	return errors.Join(m.report.WriteText(stdout), err, writeFile(m.html, m.report.WriteHTML))
}

// These texts are at the start of a report.
const (
	jsonMark = "{\n  \"machine\": {"
	htmlMark = "<title>kvbench report</title>"
)

// checkReportFile refuses to overwrite a file unless it is empty or an earlier report.
func checkReportFile(flag, name, mark string) error {
	info, err := os.Stat(name)
	if err != nil || !info.Mode().IsRegular() || info.Size() == 0 {
		return nil // nothing can be lost, and writeFile reports a name that is unusable
	}

	f, err := os.Open(name)
	if err != nil {
		return err
	}
	defer f.Close()

	start, err := io.ReadAll(io.LimitReader(f, 512))
	if err == nil && !strings.Contains(string(start), mark) {
		return usagef("--%s %s: the file is not a report of kvbench; choose another name", flag,
			name)
	}
	return err
}

func writeFile(name string, write func(io.Writer) error) error {
	if name == "" {
		return nil
	}
	f, err := os.Create(name)
	if err != nil {
		return err
	}
	return errors.Join(write(f), f.Close())
}

// failures returns an error if any operation failed, so that scripts do not accept the results.
func (m *session) failures() error {
	for _, r := range m.report.Results {
		if n := r.Errors(); n > 0 {
			return fmt.Errorf("%s: %d operations failed; first error: %s",
				r.Workload, n, r.FirstError)
		}
	}
	return nil
}
