package main

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"time"
)

func newBurstSession() *session {
	s := &session{progress: io.Discard, usesBursts: true}
	s.rounds, s.window, s.burstLength = 2, 10*time.Second, time.Second
	s.table.columns = []string{"old", controlName, "new"}
	s.table.paired = s.table.columns
	for _, name := range s.table.columns {
		s.subjects = append(s.subjects, subject{name, new(build)})
	}
	return s
}

// The simulated machine changes its speed by far more than the builds differ.
func TestBurstsShowFivePercentOnAnUnsteadyMachine(t *testing.T) {
	s, bursts := newBurstSession(), 0
	cost := map[string]int{"old": 100, controlName: 100, "new": 105}
	err := s.measure(t.Context(), measurement{run: func(_ context.Context, t *turn) error {
		var cpu time.Duration
		clock := func() time.Duration { return cpu }
		_, err := t.runBursts("GET", clock, func(time.Duration) (float64, []figure, error) {
			cpu += time.Duration(cost[t.name] * (1 + bursts/11))
			bursts++
			return 1, nil, nil
		})
		return err
	}})
	var got strings.Builder
	s.table.print(&got)
	const want = "| 1.050 (1.050 to 1.050) | 1.000 (1.000 to 1.000) |"
	if err != nil || !strings.Contains(got.String(), want) {
		t.Errorf("%v; want %s in:\n%s", err, want, &got)
	}
}

func TestFailureOfOneBuildEndsTheOthers(t *testing.T) {
	failure, ended := errors.New("a node has exited"), 0
	err := newBurstSession().measure(t.Context(), measurement{run: func(_ context.Context, t *turn) error {
		defer func() { ended++ }()
		if t.name == "new" {
			return failure
		}
		return t.awaitTurn()
	}})
	if !errors.Is(err, failure) || ended != 3 {
		t.Errorf("%d turns have ended with %v", ended, err)
	}
}

func TestConfidenceIntervalOfTheMedianRatio(t *testing.T) {
	results := table{paired: []string{"old", "new"}}
	for i := range 100 {
		results.add(row{}, "old", 1)
		results.add(row{}, "new", float64(100-i))
	}
	if got, want := results.ratio(row{}, "new", "old"), "50.500 (40.000 to 61.000)"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
