package lsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/lsm/vfs"
)

// errFaultCheck marks a violation that a commit of the fault tests has detected itself.
var errFaultCheck = errors.New("check failed")

// commit performs w through w.path. disk is the file system of db without faults.
func (l *faultLedger) commit(db *DB, disk *vfs.Mem, w *faultWrite, d Durability) error {
	switch w.path {
	case viaApply:
		return db.Apply(w.batch(), d)
	case viaTxn:
		return db.UpdateContext(context.Background(), d, func(tx *Txn) error {
			// The key of the next writer causes conflicts if there is such a writer.
			other := faultLedger{writer: (l.writer + 1) % faultWriters}
			if _, err := tx.Has([]byte(other.key(w.n))); err != nil {
				return err
			}
			if err := l.readIn(tx, w.key); err != nil {
				return err
			}
			return copyToTxn(tx, w.batch())
		})
	}
	return l.ingest(db, disk, w)
}

// readIn reads one of the ledger's keys in a transaction that has just begun.
func (l *faultLedger) readIn(tx *Txn, key string) error {
	value, err := tx.Get([]byte(key))
	if err != nil && !errors.Is(err, ErrNotFound) {
		return err
	}
	if string(value) != l.live[key] {
		return fmt.Errorf("%w: %s is %.12q in a transaction, want %.12q", errFaultCheck, key, value, l.live[key])
	}
	return nil
}

// ingest performs w as an ingestion of two tables, with one unique key in each. With an overlay,
// the tables contain wrong values that the overlay corrects.
func (l *faultLedger) ingest(db *DB, disk *vfs.Mem, w *faultWrite) error {
	first, second := map[string]string{w.one: w.value}, map[string]string{w.two: w.value}
	for i := range faultKeys {
		if key := l.key(i); w.touches(key) {
			first[key] = absent
		}
	}
	if !w.remove {
		first[w.key] = w.value
	}
	o := IngestOptions{SkipChecksums: w.n%2 == 0}
	if w.path == viaOverlay {
		first[w.drop], second[w.two] = "overridden", absent
		o.Overlay = func(b *Batch, get func([]byte) ([]byte, error)) error {
			value, err := get([]byte(w.one))
			b.Put([]byte(w.two), value)
			b.Delete([]byte(w.drop))
			return err
		}
	}
	// Each writer has a directory, because a failed sync of a shared one would lose the new files of the others.
	paths, err := buildExternal(disk, externalDir+strings.Repeat("+", l.writer), first, second)
	built := make([][]byte, len(paths))
	for i, path := range paths {
		defer disk.Remove(path) // Ingest leaves it after an error
		built[i], _ = disk.ReadFile(path)
	}
	if err != nil {
		return err // the disk is full
	}
	err = db.Ingest(context.Background(), paths, o)
	if errors.Is(err, syscall.ENOSPC) && !errors.Is(err, ErrDiskFull) {
		return fmt.Errorf("%w: not ErrDiskFull: %w", errFaultCheck, err)
	}
	if err == nil || errors.Is(err, ErrInDoubt) {
		return err
	}
	for i, path := range paths {
		now, _ := disk.ReadFile(path)
		if !bytes.Equal(now, built[i]) && !strings.Contains(err.Error(), path+" must be built again") {
			return fmt.Errorf("%w: %s has changed after: %w", errFaultCheck, path, err)
		}
	}
	return err
}

// doing names w for faultCase.promised. Only an ingestion, and a transaction whose reads may fail,
// can return an error of the file system as it is.
func (w *faultWrite) doing(readsFail bool) string {
	if w.path == viaApply || w.path == viaTxn && !readsFail {
		return "write"
	}
	return w.path.String()
}

// faultTxn is a transaction that stays open during other steps of the workload.
type faultTxn struct {
	tx    *Txn
	key   string // that it has read
	since int    // the number of writes in the ledger when it began
}

func (r *faultRun) begin() {
	tx, err := r.db.Begin(true)
	if err != nil {
		r.failf("begin: %v", err)
	}
	key := r.ledger.key(r.rand.IntN(faultKeys))
	if r.txn = (faultTxn{tx, key, len(r.ledger.writes)}); !r.read("get", r.ledger.readIn(tx, key)) {
		tx.Discard()
		r.txn.tx = nil
	}
}

// commitTxn writes in the open transaction, if there is one, and commits it. It must conflict if and
// only if a visible write has changed the key that it has read.
func (r *faultRun) commitTxn() {
	t := r.txn
	if t.tx == nil {
		return
	}
	r.txn.tx = nil
	stale := false
	for _, w := range r.ledger.writes[t.since:] {
		stale = stale || (w.fate == fateAcked || w.fate == fateInDoubt) && w.touches(t.key)
	}
	w, d := r.ledger.next(viaTxn, 100, len(r.ledger.writes), false), Durability(r.chaos.IntN(3))
	err := copyToTxn(t.tx, w.batch())
	if err != nil {
		r.failf("write in a transaction: %v", err)
	}
	r.running.Store(uint32(viaTxn))
	err = t.tx.Commit(d)
	r.running.Store(uint32(viaApply))
	conflict := errors.Is(err, ErrConflict)
	if conflict && !stale || stale && (err == nil || errors.Is(err, ErrInDoubt)) {
		r.failf("commit: %v, although the read of %s is stale: %t", err, t.key, stale)
	}
	if !conflict {
		r.ledger.outcome(w, d, r.check(w.doing(r.readsFail()), err))
	}
}

// faultCoverage counts, for each path, the commits that succeeded, the commits that failed, and the
// runs whose first fault was injected during a commit.
type faultCoverage struct {
	acked, failed, hit [commitPaths]atomic.Int64
}

func (c *faultCoverage) addWrites(l *faultLedger) {
	for _, w := range l.writes {
		if w.acked {
			c.acked[w.path].Add(1)
		} else {
			c.failed[w.path].Add(1)
		}
	}
}

// require fails the test unless transactions and both kinds of ingestion were exercised.
// If inside is set, it also requires a first fault during each of them.
func (c *faultCoverage) require(t *testing.T, inside bool) {
	t.Helper()
	for p := viaTxn; p < commitPaths && !t.Failed(); p++ {
		acked, failed, hit := c.acked[p].Load(), c.failed[p].Load(), c.hit[p].Load()
		t.Logf("%v: %d succeeded, %d failed, %d first faults inside", p, acked, failed, hit)
		if acked == 0 || failed == 0 || inside && hit == 0 {
			t.Errorf("the runs do not cover the path %q", p)
		}
	}
}
