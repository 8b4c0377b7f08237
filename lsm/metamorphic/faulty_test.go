package metamorphic

import (
	"bytes"
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/sstable"
)

// Each database in this file has one deliberate bug that needs a sequence of operations to show. The test must find
// every bug and shrink the list to a readable length.

// dropsDeletes ignores deletes after a flush.
type dropsDeletes struct {
	*lsm.DB
	flushed bool
}

func (f *dropsDeletes) Flush() error {
	f.flushed = true
	return f.DB.Flush()
}

func (f *dropsDeletes) Delete(key []byte, d lsm.Durability) error {
	if f.flushed {
		return nil
	}
	return f.DB.Delete(key, d)
}

// earlyAck acknowledges a Sync write before it is synced.
type earlyAck struct{ *lsm.DB }

func (h *earlyAck) Put(key, value []byte, d lsm.Durability) error {
	return h.DB.Put(key, value, max(d, lsm.Async))
}

// unbounded iterates past the upper bound.
type unbounded struct{ *lsm.DB }

func (u *unbounded) NewIter(o lsm.IterOptions) *lsm.Iter {
	o.Upper = nil
	return u.DB.NewIter(o)
}

// firstWriteWins keeps the first write of a key in a batch instead of the last.
type firstWriteWins struct{ *lsm.DB }

func (m *firstWriteWins) Apply(b *lsm.Batch, d lsm.Durability) error {
	var firsts lsm.Batch
	seen := map[string]bool{}
	b.Each(func(kind sstable.Kind, key, value []byte) bool {
		switch {
		case seen[string(key)]:
		case kind == lsm.KindDeleteRange:
			firsts.DeleteRange(key, value)
			return true
		case kind == sstable.KindPut:
			firsts.Put(key, value)
		default:
			firsts.Delete(key)
		}
		seen[string(key)] = true
		return true
	})
	if firsts.Len() == 0 {
		return m.DB.Apply(b, d) // empty, or refused
	}
	return m.DB.Apply(&firsts, d)
}

// dropsEmptyValue loses an empty value when it compacts a bounded range.
type dropsEmptyValue struct{ *lsm.DB }

func (c *dropsEmptyValue) Compact(ctx context.Context, lo, hi []byte) error {
	if lo != nil {
		it := c.NewIter(lsm.IterOptions{Lower: lo, Upper: hi})
		var lost []byte
		for key, value := range it.All() {
			if len(value) == 0 {
				lost = bytes.Clone(key)
				break
			}
		}
		if err := it.Close(); err != nil {
			return err
		}
		if lost != nil {
			if err := c.Delete(lost, lsm.Sync); err != nil {
				return err
			}
		}
	}
	return c.DB.Compact(ctx, lo, hi)
}

// dropsOverlay ingests the tables without the overlay.
type dropsOverlay struct{ *lsm.DB }

func (d *dropsOverlay) Ingest(ctx context.Context, paths []string, o lsm.IngestOptions) error {
	o.Overlay = nil
	return d.DB.Ingest(ctx, paths, o)
}

// neverRetries returns the first conflict of an update to the caller.
type neverRetries struct{ *lsm.DB }

func (n *neverRetries) UpdateContext(_ context.Context, d lsm.Durability, fn func(*lsm.Txn) error) error {
	tx, err := n.Begin(true)
	if err != nil {
		return err
	}
	defer tx.Discard()
	if err := fn(tx); err != nil {
		return err
	}
	return tx.Commit(d)
}

func TestFindsAndShrinks(t *testing.T) {
	testform.Slow(t)
	middle := fixedPlans()[4]
	for _, c := range []struct {
		name    string
		wrap    func(*lsm.DB) database
		maximum int    // maximum length of the shrunk list
		has     string // text that the shrunk list must contain
	}{
		{"forgetful", func(db *lsm.DB) database { return &dropsDeletes{DB: db} }, 5, "delete"},
		{"hasty", func(db *lsm.DB) database { return &earlyAck{db} }, 4, "crash"},
		{"unbounded", func(db *lsm.DB) database { return &unbounded{db} }, 4, `"`},
		{"merging", func(db *lsm.DB) database { return &firstWriteWins{db} }, 2, "batch"},
		{"compacted", func(db *lsm.DB) database { return &dropsEmptyValue{db} }, 4, "compact"},
		{"overlay", func(db *lsm.DB) database { return &dropsOverlay{db} }, 3, "overlay"},
		{"retry", func(db *lsm.DB) database { return &neverRetries{db} }, 7, "commit"},
	} {
		if testform.Race && c.name != "forgetful" {
			continue
		}
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			for seed := uint64(1); seed <= 200; seed++ {
				ops, p := generate(seed, 100), middle
				// These operations depend on background work, and this test needs repeatable failures.
				ops = slices.DeleteFunc(ops, func(o op) bool { return o[0] == "interrupt" || o[0] == "compacting" })
				m := failure(ops, p, c.wrap, triesOnce)
				if m == nil {
					continue
				}
				short, p := shrinkFailure(ops, m, c.wrap, 10*shrinkTime)
				text := p.String()
				for _, o := range short {
					text += "\n" + o.String()
				}
				t.Logf("seed %d, shrunk from %d ops:\n%s", seed, m.at+1, text)
				if len(short) > c.maximum || !strings.Contains(text, c.has) {
					t.Errorf("has %d ops, want at most %d with %q", len(short), c.maximum, c.has)
				}
				again, err := parseOps(text)
				if err != nil || failure(again, p, c.wrap, triesOnce) == nil {
					t.Errorf("the saved list does not fail: %v", err)
				}
				return
			}
			t.Error("not found")
		})
	}
}

// shrink removes every operation that the failure does not depend on, and stops at the deadline.
func TestShrink(t *testing.T) {
	ops := generate(1, 300)
	needed := []op{{"flush"}, {"reopen"}, {"flush"}}
	fails := func(candidate []op) bool {
		i := 0
		for _, o := range candidate {
			if i < len(needed) && o.String() == needed[i].String() {
				i++
			}
		}
		return i == len(needed)
	}
	if !fails(ops) {
		t.Fatal("the list has not what it needs")
	}
	if got := shrink(ops, fails, time.Minute); len(got) != len(needed) || !fails(got) {
		t.Errorf("shrunk to %v", got)
	}
	calls := 0
	slow := func(candidate []op) bool { calls++; return fails(candidate) }
	if got := shrink(ops, slow, 0); calls > 0 || len(got) != len(ops) {
		t.Errorf("%d candidates were run after the deadline", calls)
	}
}
