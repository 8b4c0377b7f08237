package bulk

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"sync/atomic"
	"syscall"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/version"
)

// exportSource is what an export reads: the snapshot of a standalone node, a running cluster, or
// the databases of a directory or a backup.
type exportSource struct {
	// scan calls fn for each exported key. It returns errNoQuorum or errTooFewParts if it has
	// reached the end, but may have missed keys.
	scan func(fn cli.ScanFunc) error
	// getAll reads keys in the same state as scan, also outside the exported range.
	getAll func(keys [][]byte) ([]client.Values, error)
	close  func() error
}

// dialSource returns the keys in [lower, upper) of the node or cluster at --addr.
func dialSource(ctx context.Context, env *cli.Env, lower, upper []byte) (exportSource, error) {
	c, err := env.Dial(ctx)
	if err != nil {
		return exportSource{}, err
	}
	if c.Standalone == nil {
		return clusterSource(ctx, c, lower, upper), nil
	}

	snapshot, err := c.Snapshot(ctx, lower, upper)
	if errors.Is(err, client.ErrNoCluster) {
		err = fmt.Errorf("the node at %s runs an older version that cannot export a snapshot; "+
			"upgrade it, or export it from here with the kvd of its own version (no snapshot), or "+
			"run on its machine: kvd checkpoint DIR, then kvd export --data DIR", env.Client.Addr)
	}
	if err != nil {
		return exportSource{}, errors.Join(err, c.Close())
	}

	// A reader such as head closes the pipe early, and SIGPIPE would end the process before it has
	// released the snapshot. The signal is therefore caught until then, so that the write fails.
	brokenPipe := make(chan os.Signal, 1)
	signal.Notify(brokenPipe, syscall.SIGPIPE)
	return exportSource{
		scan:   func(fn cli.ScanFunc) error { return snapshot.Scan(ctx, fn) },
		getAll: func(keys [][]byte) ([]client.Values, error) { return snapshot.GetAll(ctx, keys) },
		close: func() error {
			snapshot.Close()
			signal.Stop(brokenPipe)
			return c.Close()
		},
	}, nil
}

func clusterSource(ctx context.Context, c cli.Client, lower, upper []byte) exportSource {
	// The parts of a large hash are read with the quorum of the scan, so that a sloppy read cannot
	// miss one in an export that reports success.
	var isSloppy atomic.Bool
	return exportSource{
		scan: func(fn cli.ScanFunc) error {
			hadQuorum, err := scanStrictFirst(func(o client.ReadOptions, fn cli.ScanFunc) error {
				isSloppy.Store(o.Sloppy)
				o.WithRecords = true // hashSink drops the real ones
				return c.ScanValues(ctx, lower, upper, 0, o, fn)
			}, fn)
			if err == nil && !hadQuorum {
				return errNoQuorum
			}
			return err
		},
		getAll: func(keys [][]byte) ([]client.Values, error) {
			sloppy := isSloppy.Load()
			return c.GetAll(ctx, keys, client.ReadOptions{Strict: !sloppy, Sloppy: sloppy})
		},
		close: c.Close,
	}
}

// errTooFewParts is errNoQuorum for a backup.
var errTooFewParts = errors.New("the export may lack acknowledged writes, because it has not " +
	"read most replicas of a partition; name more members with --node, or choose another backup " +
	"with --at")

// storedSource returns the keys in [lower, upper) of databases that were opened read-only. It takes
// them over, also if it fails. It omits the values that had expired at now.
func storedSource(ctx context.Context, dbs []*lsm.DB, now time.Time,
	lower, upper []byte) (exportSource, error) {
	closeAll := func() (err error) {
		for _, db := range dbs {
			err = errors.Join(err, db.Close())
		}
		return err
	}
	stored, err := cluster.OpenStoredAt(now, dbs...)
	if err != nil {
		return exportSource{}, errors.Join(err, closeAll())
	}

	return exportSource{
		scan: func(fn cli.ScanFunc) error {
			err := stored.Each(lower, upper, func(key []byte, values []version.Sibling) error {
				if err := ctx.Err(); err != nil {
					return err
				}
				return fn(key, valuesOf(values))
			})
			if err == nil && !stored.HasQuorum() {
				return errTooFewParts
			}
			return err
		},
		getAll: getAllOf(stored),
		close: func() error {
			stored.Close()
			return closeAll()
		},
	}, nil
}

// getAllOf returns the exportSource.getAll of stored data.
func getAllOf(stored *cluster.Stored) func(keys [][]byte) ([]client.Values, error) {
	return func(keys [][]byte) ([]client.Values, error) {
		all := make([]client.Values, len(keys))
		for i, key := range keys {
			values, err := stored.Values(key)
			if err != nil {
				return nil, err
			}
			all[i] = valuesOf(values)
		}
		return all, nil
	}
}

// valuesOf returns stored values as a client receives them.
func valuesOf(values []version.Sibling) (v client.Values) {
	for _, value := range values {
		v.All = append(v.All, value.Value)
		v.Expires = append(v.Expires, TimeOf(value.Expires))
	}
	return v
}
