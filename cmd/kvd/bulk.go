package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"kvd/lsm"
	"kvd/replication"
	"kvd/replication/server"
)

// store is where import writes and export reads: a node by itself, a cluster, or a directory that
// this process opens itself, by offline.
type store interface {
	Get(ctx context.Context, key, dst []byte) ([]byte, error)
	scan(ctx context.Context, lower, upper []byte, limit int, fn printValues) error
	putAll(ctx context.Context, pairs []replication.Pair, d lsm.Durability) error
	Flush(ctx context.Context) error
	Close() error
}

// batchStore is one that writes pairs in batches: any but a cluster.
type batchStore interface {
	Apply(ctx context.Context, b *lsm.Batch, d lsm.Durability) error
}

// openStore opens dir when it is given, else it dials the node.
func (p *program) openStore(ctx context.Context, dir string, readOnly bool) (store, error) {
	if dir == "" {
		if !readOnly {
			p.forWriting()
		}
		return p.dialStore(ctx)
	}
	db, err := openOffline(dir, readOnly)
	if err != nil {
		return nil, err
	}
	return offline{db, replication.PairsOf(db)}, nil
}

// dialStore connects to a node, or to the cluster that it belongs to.
func (p *program) dialStore(ctx context.Context) (store, error) {
	n, err := p.reach(ctx)
	if err != nil {
		return nil, err
	}
	if !n.inCluster {
		return p.aloneNode(n), nil
	}
	return clusterStore{p.clusterClient(n)}, nil
}

// openOffline opens a database that must exist, unless it is opened for writing. It makes none in a
// directory with files of others.
func openOffline(dir string, readOnly bool) (*lsm.DB, error) {
	info, err := os.Stat(dir)
	switch {
	case errors.Is(err, fs.ErrNotExist) && readOnly:
		return nil, fmt.Errorf("data directory: %w", err)
	case err == nil && !info.IsDir():
		return nil, fmt.Errorf("%s: not a directory", dir)
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return nil, err
	}
	if !readOnly {
		if err := server.CheckDataDir(dir); err != nil {
			return nil, err
		}
	}
	db, err := lsm.Open(dir, lsm.Options{ReadOnly: readOnly})
	if errors.Is(err, lsm.ErrNoTier) {
		return nil, fmt.Errorf("open %s: %w; start the node with --tier, then run this command "+
			"against the node", dir, err)
	}
	if err == nil && !readOnly {
		err = replication.FoundAlone(db)
	}
	if err == nil {
		if err = claimOffline(db); err != nil {
			err = errors.Join(err, db.Close())
		}
	}
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", dir, err)
	}
	return db, nil
}

// offline is a database as a store.
type offline struct {
	db    *lsm.DB
	pairs *replication.Pairs
}

func (o offline) Get(_ context.Context, key, dst []byte) ([]byte, error) {
	return o.pairs.Get(dst, key)
}

func (o offline) Apply(_ context.Context, b *lsm.Batch, d lsm.Durability) error {
	return o.pairs.Apply(b, d)
}

func (o offline) Flush(context.Context) error { return o.db.Flush() }
func (o offline) Close() error                { return errors.Join(claimAgain(o.db), o.db.Close()) }

func (o offline) putAll(ctx context.Context, pairs []replication.Pair, d lsm.Durability) error {
	return o.pairs.PutAll(ctx, pairs, replication.WriteOptions{Durability: d})
}

func (o offline) scan(ctx context.Context, lower, upper []byte, limit int, fn printValues) error {
	it := o.pairs.Iter(orNil(lower), orNil(upper))
	for n := 0; (limit == 0 || n < limit) && it.Next(); n++ {
		var v replication.Values
		for _, value := range it.Values() {
			v.All = append(v.All, value.Value)
			v.Expires = append(v.Expires, momentOf(value.Expires))
		}
		err := fn(it.Key(), v)
		if err == nil {
			err = ctx.Err()
		}
		if err != nil {
			return errors.Join(err, it.Close())
		}
	}
	return it.Close()
}

func orNil(b []byte) []byte {
	if len(b) == 0 {
		return nil
	}
	return b
}

// momentOf returns a time in ms since 1970, zero for never.
func momentOf(millis uint64) time.Time {
	if millis == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(millis)).UTC()
}

// limits are the most bytes that a key and a value may have in a store: less in a cluster.
func limits(s store) (key, value int) {
	if _, ok := s.(clusterStore); ok {
		return replication.MaxObjectKeyBytes, replication.MaxObjectValueBytes
	}
	return lsm.MaxKeyBytes, lsm.MaxValueBytes
}

// pairSum is the share of one pair in the checksum of a set of pairs. The checksum is the sum of
// the shares, so it does not depend on the order: an import and an export of the same pairs print
// the same one.
func pairSum(key, value []byte) uint64 {
	d := xxhash.New()
	var n [8]byte
	binary.LittleEndian.PutUint64(n[:], uint64(len(key)))
	_, _ = d.Write(n[:]) // never fails
	_, _ = d.Write(key)
	_, _ = d.Write(value)
	return d.Sum64()
}

// bulkReport is what an import or an export has done. Its methods may be called concurrently.
type bulkReport struct {
	mu       sync.Mutex
	pairs    int64 // written
	bytes    int64 // of their values
	equal    int64 // left alone because they were there already
	sum      uint64
	verified int64
	notes    []bulkNote // at most notesMax
	passed   int64      // things left out that need not worry anyone
	failed   int64      // things left out that make the exit code 1
}

// bulkNote is one thing that was left out, and why.
type bulkNote struct {
	name   string // a key or a path as it is: any bytes
	reason string // may hold such names
}

func (n bulkNote) String() string {
	return printable([]byte(n.name)) + ": " + harmless(n.reason)
}

const notesMax = 1000

func (r *bulkReport) wrote(key, value []byte) {
	sum := pairSum(key, value)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pairs++
	r.bytes += int64(len(value))
	r.sum += sum
}

func (r *bulkReport) found(key, value []byte) {
	sum := pairSum(key, value)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.equal++
	r.sum += sum
}

func (r *bulkReport) verify(n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.verified += int64(n)
}

// leaveOut records something that was not imported or exported.
func (r *bulkReport) leaveOut(name, reason string, failure bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if failure {
		r.failed++
	} else {
		r.passed++
	}
	if len(r.notes) < notesMax {
		r.notes = append(r.notes, bulkNote{name, reason})
	}
}

// printNotes tells the user on stderr what was left out.
func (r *bulkReport) printNotes(p *program, command string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	const shown = 20
	for i, n := range r.notes {
		if i == shown && p.output != outputJSON {
			break
		}
		fmt.Fprintf(p.stderr, "%s: skipped: %v\n", command, n)
	}
	if more := r.failed + r.passed - shown; more > 0 && p.output != outputJSON {
		fmt.Fprintf(p.stderr, "%s: skipped: %d more\n", command, more)
	}
}

// conclude tells the user what was left out, and what was done: on stdout, or behind the error that
// ended it.
func (r *bulkReport) conclude(p *program, command, did string, err error) error {
	r.printNotes(p, command)
	if err != nil && r.done() {
		err = &partError{err}
	}
	if err != nil && p.output != outputJSON {
		return fmt.Errorf("%w\n  %s", err, r.summary(did))
	}
	return errors.Join(err, r.print(p, did))
}

// done reports whether anything was written.
func (r *bulkReport) done() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.pairs > 0
}

// print prints the result.
func (r *bulkReport) print(p *program, did string) error {
	if p.output != outputJSON {
		line := r.summary(did)
		r.mu.Lock()
		defer r.mu.Unlock()
		_, err := fmt.Fprintf(p.stdout, "%s; checksum %016x\n", line, r.sum)
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return p.printJSON(struct {
		Pairs    int64  `json:"pairs"`
		Bytes    int64  `json:"bytes"`
		Equal    int64  `json:"already_there"`
		Verified int64  `json:"verified"`
		Checksum string `json:"checksum"`
		Passed   int64  `json:"left_out"`
		Failed   int64  `json:"failed"`
	}{r.pairs, r.bytes, r.equal, r.verified, fmt.Sprintf("%016x", r.sum), r.passed, r.failed})
}

// summary is the result in a line.
func (r *bulkReport) summary(did string) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	line := fmt.Sprintf("%s %s, %s", did, plural(r.pairs, "pair"), megabytes(r.bytes))
	if r.equal > 0 {
		line += fmt.Sprintf("; %d already present", r.equal)
	}
	if r.verified > 0 {
		line += fmt.Sprintf("; %d verified", r.verified)
	}
	if n := r.failed + r.passed; n > 0 {
		line += fmt.Sprintf("; %d skipped", n)
	}
	return line
}

// outcome is the error that the exit code is made of.
func (r *bulkReport) outcome(what string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.failed == 0 {
		return nil
	}
	return fmt.Errorf("%d of the %s were skipped because of errors; see above", r.failed, what)
}

// claimOffline refuses the database of a node of a cluster, and makes one that may be written that
// of a node by itself.
func claimOffline(db *lsm.DB) error {
	if err := replication.CheckUnowned(db); err != nil {
		return err
	}
	return claimAgain(db)
}

// claimAgain does what ClaimAlone asks for before a database is closed. One that takes no writes
// stays as it is.
func claimAgain(db *lsm.DB) error {
	err := replication.ClaimAlone(db)
	if errors.Is(err, lsm.ErrReadOnly) {
		return nil
	}
	return err
}
