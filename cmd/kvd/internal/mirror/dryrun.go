package mirror

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/localtxn"
)

// This file implements --dry-run. It scans both sides, the source and the target, and compares each
// key as the copier does (copier.go), but writes nothing. A task is the comparison of one key. It
// is postponed if it has not failed but must be repeated.

// The kinds of differences. They appear in the output of --dry-run.
const (
	onlyInSource = "only-in-source"
	onlyInTarget = "only-in-target"
	inBoth       = "different"
)

// concurrentHashes limits the large collections that are in memory. In the names of this file, a
// hash is any Redis collection that package hashpages stores: a hash, a set or a sorted set.
const concurrentHashes = 8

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

	// The scan of the source reports the keys that the source has, and the scan of the target only
	// those that the source lacks. A key that both scans find is thus reported by the first.
	for _, s := range []side{m.source, m.target} {
		err := s.scan(ctx, m.prefix, allPartitions(), func(tasks []*task) error {
			c := copier{source: m.source, target: m.target, isLinearizable: isLinearizable}
			return c.findDifferences(ctx, tasks, func(key []byte, kind string) error {
				if (kind == onlyInTarget) != (s == m.target) { // the other scan reports this kind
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
		c.read(ctx, tasks)
		concurrently(len(tasks), concurrentHashes, func(i int) { c.compareOnly(ctx, tasks[i]) })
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

// kindOf returns the kind of difference of a task whose sides differ.
func kindOf(t *task) string {
	switch {
	case len(t.source.All) == 0:
		return onlyInTarget
	case t.target.digest == 0: // the digest of no values
		return onlyInSource
	}
	return inBoth
}

// compareOnly determines whether the sides of a task that has been read differ.
func (c *copier) compareOnly(ctx context.Context, t *task) {
	switch {
	case t.err != nil || t.source == nil: // there are no two states to compare
	case c.isLinearizable && ownerOfRoot(t.key, t.source) != "": // a large collection; see parts.go
		t.differs, t.err = c.compareFields(ctx, t.key)
	default:
		_, isEqual := compare(*t.source, t.target)
		t.differs = !isEqual
	}
}

// compareFields compares a large collection field by field. Its root, the value of the key itself,
// does not contain the fields, so a comparison of the roots says nothing about them. The fields are
// in pages; see package hashpages.
func (c *copier) compareFields(ctx context.Context, key []byte) (differs bool, err error) {
	want, root, err := readHash(ctx, c.source, key)
	if err != nil {
		return false, fmt.Errorf("read the collection in the source: %w", err)
	}
	if !hashpages.IsRoot(root.Value) { // it has been replaced or deleted since the first read
		return false, postponed{}
	}

	have, old, err := readHash(ctx, c.target, key)
	if err != nil && !errors.Is(err, hashpages.ErrCorrupt) {
		return false, fmt.Errorf("read the collection in the target: %w", err)
	}

	// err can only be ErrCorrupt here, and a corrupt target counts as a difference.
	return err != nil || root.Expires != old.Expires ||
		hashpages.KindOf(root.Value) != hashpages.KindOf(old.Value) ||
		!slices.EqualFunc(want, have, func(a, b hashpages.Field) bool {
			return bytes.Equal(a.Name, b.Name) && bytes.Equal(a.Value, b.Value)
		}), nil
}

// readHash returns the fields of a hash, sorted by name unless it is a list, and the state of its
// key. The hash may be a single value or divided into pages. It is read with settledRead (side.go),
// a strict and synced read.
func readHash(ctx context.Context, from side, key []byte) ([]hashpages.Field, localtxn.Held,
	error) {
	fields, held, err := hashpages.Read(func(keys [][]byte) ([]localtxn.Held, error) {
		all, err := from.GetAll(ctx, keys, settledRead)
		states := make([]localtxn.Held, len(keys))
		for i, v := range all {
			if len(v.All) == 0 {
				continue
			}
			states[i] = localtxn.Held{Value: v.All[0], Version: v.Version}
			if expires := frontend.ExpiryOf(v, 0); !expires.IsZero() {
				states[i].Expires = expires.UnixMilli()
			}
		}
		return states, err
	}, key)

	if single, ok := hashpages.FieldsOf(held.Value); ok {
		fields = single
	}
	if hashpages.KindOf(held.Value) != hashpages.ListKind {
		slices.SortFunc(fields, func(a, b hashpages.Field) int {
			return bytes.Compare(a.Name, b.Name)
		})
	}
	return fields, held, err
}
