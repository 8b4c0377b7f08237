package bulk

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

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/lsm"
	"kvd/replication"
	"kvd/replication/server"
)

// Store is where import writes and export reads: a node by itself, a cluster, or a directory that
// this process opens itself, by offline.
type Store interface {
	Get(ctx context.Context, key, dst []byte) ([]byte, error)
	ScanValues(ctx context.Context, lower, upper []byte, limit int, fn cli.ScanFunc) error
	PutPairs(ctx context.Context, pairs []replication.Pair, d lsm.Durability) error
	Flush(ctx context.Context) error
	Close() error
}

// batchStore is one that writes pairs in batches: any but a cluster.
type batchStore interface {
	Apply(ctx context.Context, b *lsm.Batch, d lsm.Durability) error
}

// openStore opens dir when it is given, else it dials the node.
func openStore(ctx context.Context, env *cli.Env, dir string, readOnly bool) (Store, error) {
	if dir == "" {
		if !readOnly {
			env.UseBulkTimeout()
		}
		return DialStore(ctx, env)
	}
	db, err := OpenOffline(dir, readOnly)
	if err != nil {
		return nil, err
	}
	return Offline{db, replication.PairsOf(db)}, nil
}

// DialStore connects to a node, or to the cluster that it belongs to.
func DialStore(ctx context.Context, env *cli.Env) (Store, error) {
	n, err := env.Connect(ctx)
	if err != nil {
		return nil, err
	}
	if !n.InCluster {
		return env.Standalone(n), nil
	}
	return cli.ClusterStore{Client: env.ClusterClient(n)}, nil
}

// OpenOffline opens a database that must exist, unless it is opened for writing. It makes none in a
// directory with files of others.
func OpenOffline(dir string, readOnly bool) (*lsm.DB, error) {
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

// Offline is a database as a store.
type Offline struct {
	Db    *lsm.DB
	Pairs *replication.Pairs
}

func (o Offline) Get(_ context.Context, key, dst []byte) ([]byte, error) {
	return o.Pairs.Get(dst, key)
}

func (o Offline) Apply(_ context.Context, b *lsm.Batch, d lsm.Durability) error {
	return o.Pairs.Apply(b, d)
}

func (o Offline) Flush(context.Context) error { return o.Db.Flush() }
func (o Offline) Close() error                { return errors.Join(claimAgain(o.Db), o.Db.Close()) }

func (o Offline) PutPairs(ctx context.Context, pairs []replication.Pair, d lsm.Durability) error {
	return o.Pairs.PutAll(ctx, pairs, replication.WriteOptions{Durability: d})
}

func (o Offline) ScanValues(ctx context.Context, lower, upper []byte, limit int,
	fn cli.ScanFunc) error {
	it := o.Pairs.Iter(orNil(lower), orNil(upper))
	for n := 0; (limit == 0 || n < limit) && it.Next(); n++ {
		var v replication.Values
		for _, value := range it.Values() {
			v.All = append(v.All, value.Value)
			v.Expires = append(v.Expires, TimeOf(value.Expires))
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

// TimeOf returns a time in ms since 1970, zero for never.
func TimeOf(millis uint64) time.Time {
	if millis == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(millis)).UTC()
}

// limits are the most bytes that a key and a value may have in a store: less in a cluster.
func limits(s Store) (key, value int) {
	if _, ok := s.(cli.ClusterStore); ok {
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

// Report is what an import or an export has done. Its methods may be called concurrently.
type Report struct {
	mu       sync.Mutex
	Pairs    int64 // written
	Bytes    int64 // of their values
	equal    int64 // left alone because they were there already
	Sum      uint64
	verified int64
	Notes    []note // at most notesMax
	passed   int64  // things left out that need not worry anyone
	Failed   int64  // things left out that make the exit code 1
}

// note is one thing that was left out, and why.
type note struct {
	name   string // a key or a path as it is: any bytes
	reason string // may hold such names
}

func (n note) String() string {
	return display.Printable([]byte(n.name)) + ": " + display.Escape(n.reason)
}

const notesMax = 1000

func (r *Report) Wrote(key, value []byte) {
	sum := pairSum(key, value)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.Pairs++
	r.Bytes += int64(len(value))
	r.Sum += sum
}

func (r *Report) Found(key, value []byte) {
	sum := pairSum(key, value)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.equal++
	r.Sum += sum
}

func (r *Report) Verify(n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.verified += int64(n)
}

// leaveOut records something that was not imported or exported.
func (r *Report) leaveOut(name, reason string, failure bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if failure {
		r.Failed++
	} else {
		r.passed++
	}
	if len(r.Notes) < notesMax {
		r.Notes = append(r.Notes, note{name, reason})
	}
}

// printNotes tells the user on stderr what was left out.
func (r *Report) printNotes(env *cli.Env, command string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	const shown = 20
	for i, n := range r.Notes {
		if i == shown && env.Output != cli.OutputJSON {
			break
		}
		fmt.Fprintf(env.Stderr, "%s: skipped: %v\n", command, n)
	}
	if more := r.Failed + r.passed - shown; more > 0 && env.Output != cli.OutputJSON {
		fmt.Fprintf(env.Stderr, "%s: skipped: %d more\n", command, more)
	}
}

// Conclude tells the user what was left out, and what was done: on stdout, or behind the error that
// ended it.
func (r *Report) Conclude(env *cli.Env, command, did string, err error) error {
	r.printNotes(env, command)
	if err != nil && r.done() {
		err = &cli.PartialError{Err: err}
	}
	if err != nil && env.Output != cli.OutputJSON {
		return fmt.Errorf("%w\n  %s", err, r.summary(did))
	}
	return errors.Join(err, r.Print(env, did))
}

// done reports whether anything was written.
func (r *Report) done() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.Pairs > 0
}

// Print prints the result.
func (r *Report) Print(env *cli.Env, did string) error {
	if env.Output != cli.OutputJSON {
		line := r.summary(did)
		r.mu.Lock()
		defer r.mu.Unlock()
		_, err := fmt.Fprintf(env.Stdout, "%s; checksum %016x\n", line, r.Sum)
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return env.PrintJSON(struct {
		Pairs    int64  `json:"pairs"`
		Bytes    int64  `json:"bytes"`
		Equal    int64  `json:"already_there"`
		Verified int64  `json:"verified"`
		Checksum string `json:"checksum"`
		Passed   int64  `json:"left_out"`
		Failed   int64  `json:"failed"`
	}{r.Pairs, r.Bytes, r.equal, r.verified, fmt.Sprintf("%016x", r.Sum), r.passed, r.Failed})
}

// summary is the result in a line.
func (r *Report) summary(did string) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	line := fmt.Sprintf("%s %s, %s", did, display.Plural(r.Pairs, "pair"), display.Bytes(r.Bytes))
	if r.equal > 0 {
		line += fmt.Sprintf("; %d already present", r.equal)
	}
	if r.verified > 0 {
		line += fmt.Sprintf("; %d verified", r.verified)
	}
	if n := r.Failed + r.passed; n > 0 {
		line += fmt.Sprintf("; %d skipped", n)
	}
	return line
}

// Outcome is the error that the exit code is made of.
func (r *Report) Outcome(what string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.Failed == 0 {
		return nil
	}
	return fmt.Errorf("%d of the %s were skipped because of errors; see above", r.Failed, what)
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
