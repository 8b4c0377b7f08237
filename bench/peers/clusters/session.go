package main

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"kvd/bench"
)

// session is one run of the command.
type session struct {
	settings
	progress io.Writer
	began    time.Time
	subjects []subject // the builds of -against, the control, the peers, and last the new build
	table    table
	peaks    map[string]float64 // latency: the first build's requests per second, by condition

	usesBursts bool // the builds run side by side; see bursts.go
}

// subject is a column of the table: a build of kvd or a peer.
type subject struct {
	name  string
	build *build // nil for a peer
}

// turn is the measurement of one subject in one round.
type turn struct {
	*session
	subject
	yield func() bool // nil if the subject runs alone; see alternate
}

// figure is a measured value.
type figure struct {
	unit  string
	value float64
}

func (s *session) logf(format string, args ...any) {
	fmt.Fprintf(s.progress, "%4.0f s  %s\n", time.Since(s.began).Seconds(),
		fmt.Sprintf(format, args...))
}

// controlName is the column of a second instance of the first build.
const controlName = "control"

// prepare builds the subjects.
func (s *session) prepare(ctx context.Context) error {
	for _, source := range append(slices.Clone(s.against), s.tree) {
		name := source
		if source == "" {
			name = "new"
		}
		s.logf("building %s", name)
		b, err := buildSource(ctx, source, s.cache, s.clockGrace)
		if err != nil {
			return fmt.Errorf("cannot build %s: %w", name, err)
		}
		s.subjects = append(s.subjects, subject{name, b})
	}

	if s.control || s.usesBursts {
		control := subject{controlName, s.subjects[0].build}
		s.subjects = slices.Insert(s.subjects, len(s.against), control)
	}
	for _, name := range s.peers {
		s.subjects = slices.Insert(s.subjects, len(s.subjects)-1, subject{name: name})
	}

	for _, subject := range s.subjects {
		if slices.Contains(s.table.columns, subject.name) {
			return fmt.Errorf("%s is listed twice", subject.name)
		}
		s.table.columns = append(s.table.columns, subject.name)
		if subject.build != nil && s.usesBursts {
			s.table.paired = append(s.table.paired, subject.name)
		}
	}
	return nil
}

// measure runs the rounds. Each turn starts its own store and removes it. The order is reversed
// after each round, to cancel out a drift in the machine's speed.
func (s *session) measure(ctx context.Context, m measurement) error {
	order := slices.Clone(s.subjects)
	for round := range s.rounds {
		s.logf("round %d of %d", round+1, s.rounds)
		var sideBySide []subject
		for _, x := range order {
			if s.usesBursts && x.build != nil {
				sideBySide = append(sideBySide, x)
			} else if err := s.alternate(ctx, m, []subject{x}); err != nil {
				return err
			}
		}
		if err := s.alternate(ctx, m, sideBySide); err != nil {
			return err
		}
		slices.Reverse(order)
	}
	s.logf("done")
	return nil
}

// record adds figures to the table.
func (t *turn) record(what string, figures ...figure) {
	var texts []string
	for _, f := range figures {
		t.table.add(row{what, f.unit}, t.name, f.value)
		texts = append(texts, formatValue(f.value)+" "+f.unit)
	}
	t.logf("  %s: %s: %s", t.name, what, strings.Join(texts, "; "))
}

// warnf adds a warning, which is printed below the table.
func (t *turn) warnf(format string, args ...any) {
	text := t.name + ": " + fmt.Sprintf(format, args...)
	t.table.warnings = append(t.table.warnings, text)
	t.logf("  warning: %s", text)
}

// checkResult warns of the requests that the latencies of r do not include.
func (t *turn) checkResult(what string, r *bench.Result) {
	if n := r.Errors(); n > 0 {
		t.warnf("%s: %d of %d requests failed; first error: %s", what, n, n+r.Ops(), r.FirstError)
	}
	if r.Unstarted > r.Ops()/100 {
		t.warnf("%s: the store fell behind, and %d requests were never sent", what, r.Unstarted)
	}
	if read := r.Operation(bench.Read); read != nil && read.Missing > 0 {
		t.warnf("%s: %d reads found no value", what, read.Missing)
	}
}

// latencies returns p50 and p99 of each kind of request in r.
func latencies(r *bench.Result) (figures []figure) {
	for _, o := range r.Operations {
		kind := ""
		if len(r.Operations) > 1 {
			kind = " of " + o.Kind
		}
		figures = append(figures, figure{"ms p50" + kind, o.P50Micros / 1000},
			figure{"ms p99" + kind, o.P99Micros / 1000})
	}
	return figures
}

// sleep waits for d or until ctx is done.
func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// retry calls try until it succeeds, for at most a minute.
func retry(ctx context.Context, try func() error) error {
	for began := time.Now(); ; {
		err := try()
		if err == nil || time.Since(began) > time.Minute {
			return err
		}
		if stopped := sleep(ctx, 100*time.Millisecond); stopped != nil {
			return stopped
		}
	}
}
