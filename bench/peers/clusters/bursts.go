package main

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"
)

// The speed of a shared machine changes within seconds, and by more than two builds differ. Builds
// are therefore compared in short bursts on clusters that run side by side.

// errAbandoned ends the turns of the other builds after one has failed.
var errAbandoned = errors.New("the measurement was abandoned")

// alternate measures the subjects as coroutines, so only one of them sends requests at a time. They
// all yield at the same places, so their bursts with the same number are adjacent.
func (s *session) alternate(ctx context.Context, m measurement, subjects []subject) (err error) {
	var turns []func() (struct{}, bool)
	for _, subject := range subjects {
		resume, stop := iter.Pull(func(yield func(struct{}) bool) {
			t := &turn{session: s, subject: subject}
			if len(subjects) > 1 {
				t.yield = func() bool { return yield(struct{}{}) }
			}
			if failure := m.run(ctx, t); failure != nil && err == nil {
				err = fmt.Errorf("%s: %w", subject.name, failure)
			}
		})
		defer stop()
		turns = append(turns, resume)
	}

	for len(turns) > 0 && err == nil {
		if _, isRunning := turns[0](); isRunning {
			turns = append(turns, turns[0])
		}
		turns = turns[1:]
	}
	return err
}

// awaitTurn lets each of the other builds run until it calls awaitTurn.
func (t *turn) awaitTurn() error {
	if t.yield != nil && !t.yield() {
		return errAbandoned
	}
	return nil
}

// burst runs a closed loop for d. It returns the number of requests, and further figures.
type burst func(d time.Duration) (requests float64, _ []figure, _ error)

// drainTime lets the slowest replica finish the requests of a burst before the next one begins.
const drainTime = 10 * time.Millisecond

// runBursts records the figures of each burst, and returns the total number of requests. A subject
// that runs alone gets a single burst for the whole duration. what names the rows of the table.
func (t *turn) runBursts(what string, serverCPU func() time.Duration, run burst) (float64, error) {
	count := 1
	if t.yield != nil {
		count = max(1, int(t.window/t.burstLength))
	}

	// Wait until the others have warmed up too.
	if err := t.awaitTurn(); err != nil {
		return 0, err
	}

	total := 0.0
	cpuAtStart := serverCPU()
	for range count {
		before := serverCPU()
		requests, figures, err := run(t.window / time.Duration(count))
		if err != nil {
			return 0, err
		}

		time.Sleep(drainTime)
		total += requests
		cpu := figure{"µs of server CPU per request", microsEach(serverCPU()-before, requests)}
		for _, f := range slices.Insert(figures, 0, cpu) {
			t.table.add(row{what, f.unit}, t.name, f.value)
		}
		if err := t.awaitTurn(); err != nil {
			return 0, err
		}
	}

	if count > 1 {
		// A median omits work that is rare or that follows the bursts, such as compactions.
		t.record(what, figure{"µs of server CPU per request, with pauses",
			microsEach(serverCPU()-cpuAtStart, total)})
	}
	// The others must read their clocks before this build prepares its next workload.
	return total, t.awaitTurn()
}

func microsEach(total time.Duration, n float64) float64 { return total.Seconds() * 1e6 / n }
