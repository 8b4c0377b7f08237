package mirror

import (
	"context"
	"errors"
	"fmt"

	"kvd/cmd/kvd/internal/display"
)

// The kinds of differences. They appear in the output of --dry-run.
const (
	onlyInSource = "only-in-source"
	onlyInTarget = "only-in-target"
	inBoth       = "different"
)

// listDifferences calls report for each key that differs. It writes nothing.
func (m *mirror) listDifferences(ctx context.Context,
	report func(key []byte, kind string) error) error {
	if _, err := m.checkSides(ctx); err != nil {
		return err
	}
	isLinearizable, err := m.checkRules(ctx)
	if err != nil {
		return err
	}
	// A key that both scans find is reported by the first.
	for _, s := range []side{m.source, m.target} {
		err := s.scan(ctx, m.prefix, allPartitions(), func(tasks []*task) error {
			c := copier{source: m.source, target: m.target, isLinearizable: isLinearizable,
				isDryRun: true}
			return c.findDifferences(ctx, tasks, func(key []byte, kind string) error {
				if (kind == onlyInTarget) != (s == m.target) {
					return nil
				}
				return report(key, kind)
			})
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// findDifferences runs tasks until none is postponed. It fails if a key cannot be read.
func (c *copier) findDifferences(ctx context.Context, tasks []*task,
	report func(key []byte, kind string) error) error {
	for len(tasks) > 0 {
		c.run(ctx, tasks)
		var again []*task
		for _, t := range tasks {
			_, isPostponed := errors.AsType[postponed](t.err)
			switch {
			case isPostponed:
				again = append(again, &task{key: t.key})
			case t.err != nil:
				return fmt.Errorf("compare %s: %w", display.Abbreviate(t.key), t.err)
			case t.differs:
				if err := report(t.key, kindOf(t)); err != nil {
					return err
				}
			}
		}
		tasks = again
	}
	return nil
}

func kindOf(t *task) string {
	switch {
	case len(t.source.All) == 0:
		return onlyInTarget
	case t.target.digest == 0:
		return onlyInSource
	}
	return inBoth
}
