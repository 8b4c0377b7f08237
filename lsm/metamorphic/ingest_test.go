package metamorphic

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"kvd/lsm"
	"kvd/lsm/ingest"
)

// ingestionOf returns the writes of the tables of an ingest operation, and those of its overlay.
func ingestionOf(o op) (tables, overlay []write, hasOverlay bool) {
	writes := writesOf(o)
	if i := slices.Index(writes, write{verb: "overlay"}); i >= 0 {
		return writes[:i], writes[i+1:], true
	}
	return writes, nil, false
}

func (m *model) ingest(o op) string {
	c := m.targets[o[1]]
	if c == nil {
		return skipped
	}
	if c.readOnly {
		return "read only"
	}
	tables, overlay, _ := ingestionOf(o)
	if slices.ContainsFunc(overlay, func(w write) bool { return w.verb == "deleterange" && !w.span().empty() }) {
		return "overlay refused"
	}
	c.apply(slices.Concat(tables, overlay))
	return "ok"
}

const externalDir = "external"

func (e *engine) ingest(o op) string {
	t := e.targets[o[1]]
	if t == nil {
		return skipped
	}
	tables, overlay, hasOverlay := ingestionOf(o)
	last := map[string]write{}
	for _, w := range tables {
		last[string(keyOf(w.key))] = w
	}
	perTable, _ := strconv.Atoi(o[2])
	paths, err := e.buildTables(last, max(perTable, 1))
	if err != nil {
		return err.Error()
	}
	slices.Reverse(paths) // any order is allowed
	options := lsm.IngestOptions{SkipChecksums: perTable%2 == 0}
	if hasOverlay {
		options.Overlay = func(b *lsm.Batch, get func([]byte) ([]byte, error)) error {
			batchOf(b, overlay)
			return checkOverlayGet(get, last, slices.Concat(tables, overlay))
		}
	}
	e.hadIngestion = true
	err = t.Ingest(context.Background(), paths, options)
	for _, name := range paths { // only a successful ingestion consumes the files
		if left := e.mem.Remove(name) == nil; left != (err != nil) {
			return fmt.Sprintf("%v, and %s exists: %t", err, name, left)
		}
	}
	if err != nil && strings.Contains(err.Error(), "must not contain a range deletion") {
		return "overlay refused"
	}
	if err == nil && o[1] == "db" && len(tables) > 0 {
		e.markDurable()
	}
	return result(err)
}

// buildTables writes external tables of perTable keys each.
func (e *engine) buildTables(writes map[string]write, perTable int) (paths []string, err error) {
	s := e.plan.at(e.opens) // under a changing plan, these differ from the database's settings
	for keys := range slices.Chunk(slices.Sorted(maps.Keys(writes)), perTable) {
		b, err := ingest.NewBuilder(externalDir,
			ingest.Options{FS: e.mem, BlockBytes: s.block, FilterBitsPerKey: s.filter})
		if err != nil {
			return nil, err
		}
		for _, key := range keys { // Finish returns any error
			if w := writes[key]; w.verb == "put" {
				_ = b.Put([]byte(key), valueOf(w.value))
			} else {
				_ = b.Delete([]byte(key))
			}
		}
		built, err := b.Finish()
		if err != nil {
			return nil, err
		}
		paths = append(paths, built...)
	}
	return paths, nil
}

// checkOverlayGet checks that get returns the contents of the tables for the key of each write.
func checkOverlayGet(get func([]byte) ([]byte, error), tables map[string]write, writes []write) error {
	for _, w := range writes {
		if w.verb == "deleterange" {
			continue
		}
		want := tables[string(keyOf(w.key))]
		got, err := get(keyOf(w.key))
		if want.verb == "put" && (err != nil || digest(got) != digestOf(want.value)) ||
			want.verb != "put" && !errors.Is(err, lsm.ErrNotFound) {
			return fmt.Errorf("the overlay reads %s as %s, %v", w.key, digest(got), err)
		}
	}
	return nil
}
