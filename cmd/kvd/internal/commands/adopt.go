package commands

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/bulk"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/lsm"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/cluster"
	versions "kvd/replication/version"
)

func adoptCommand(env *cli.Env) *cobra.Command {
	var data, to string
	cmd := &cobra.Command{
		Use:   "adopt --data DIR --to NEWDIR",
		Short: "Migrate a legacy data directory so that its node can be converted to a cluster",
		Long: `A legacy data directory was created by an early version of kvd, or by a program
that embeds the storage engine of kvd. A standalone node can serve such a
directory, but the node cannot be converted to a cluster. This command copies
all keys and their expiry times to a new directory in the current format, and
verifies the copy. It also copies the node's private key.

Stop the node first. DIR is not modified. The copy is written to NEWDIR.partial
and renamed to NEWDIR when it is complete. If the command is interrupted, run it
again to resume.`,
		Example: "  kvd adopt --data kvd-data --to kvd-new && kvd --data kvd-new",
		Args:    cli.NoArgs,
	}
	cmd.Flags().StringVar(&data, "data", "", "legacy data directory to read")
	cmd.Flags().StringVar(&to, "to", "", "data directory to create")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		switch {
		case data == "":
			return cli.Usagef("--data is required")
		case to == "":
			return cli.Usagef("--to is required")
		}
		return adopt(cmd.Context(), env, filepath.Clean(data), filepath.Clean(to))
	}
	return cmd
}

func adopt(ctx context.Context, env *cli.Env, data, to string) error {
	if err := bulk.MustBeNew(to); err != nil {
		return err
	}

	old, err := bulk.OpenOffline(data, true) // read-only
	if err != nil {
		return err
	}
	defer old.Close() // it was only read

	// The directory may already have the layout that can be converted to a cluster.
	if replication.PairsOf(old).CanConvert() {
		return cli.Usagef("%s needs no migration; to convert its node to a cluster, run kvd node "+
			"invite", data)
	}

	partial := to + ".partial"
	db, err := bulk.OpenOffline(partial, false)
	if err != nil {
		return err
	}

	report := &bulk.Report{}
	err = errors.Join(copyPairs(ctx, env, old, db, report), db.Close())
	if err == nil {
		err = copyKeys(filepath.Join(data, "tls"), filepath.Join(partial, "tls"))
	}

	if err == nil {
		bulk.SyncDir(partial)
		err = os.Rename(partial, to)
		// The user may delete the original after a reported success, so the rename must be durable.
		bulk.SyncDir(filepath.Dir(to))
	}

	if err != nil {
		return fmt.Errorf("%w\n  %s is unchanged; the partial copy is in %s", err, data, partial)
	}
	return report.Print(env, "migrated")
}

// copyPairs copies the pairs in key order, resuming after the last one that an earlier run copied.
// It then compares the whole copy with the original, and counts the pairs in report.
func copyPairs(ctx context.Context, env *cli.Env, old, db *lsm.DB, report *bulk.Report) error {
	show := env.StartProgress("adopt", -1)
	defer show.Stop()

	from, err := cluster.OpenStored(old)
	if err != nil {
		return err
	}
	defer from.Close()

	to := bulk.Offline{DB: db, Pairs: replication.PairsOf(db)}
	next, err := to.Pairs.Last()
	if err == nil && next != nil {
		// The directory may hold other data than a part of this copy, and must then stay as it is.
		next = append(next, 0)
		err = compareCopy(ctx, from, to.Pairs, next, new(bulk.Report))
	}
	if err != nil {
		return err
	}

	var batch []client.Pair
	size := 0
	err = from.Each(next, nil, func(key []byte, values []versions.Sibling) error {
		v := values[0] // the legacy layout has no siblings
		show.Add(len(v.Value))
		batch = append(batch, client.Pair{Key: bytes.Clone(key), Value: bytes.Clone(v.Value),
			Expires: bulk.TimeOf(v.Expires)})
		if size += len(key) + len(v.Value); size < adoptBatchBytes {
			return nil
		}
		err := bulk.PutUnexpired(ctx, to, batch, lsm.NoSync)
		batch, size = batch[:0], 0
		return errors.Join(err, ctx.Err())
	})

	if err == nil {
		err = bulk.PutUnexpired(ctx, to, batch, lsm.NoSync)
	}
	if err == nil {
		err = to.Apply(ctx, new(lsm.Batch), lsm.Sync)
	}
	if err != nil {
		return err
	}
	return compareCopy(ctx, from, to.Pairs, nil, report)
}

// compareCopy checks that the copy has the same keys below upper as the original, with the same
// values and expiry times. It may lack keys that have expired meanwhile.
func compareCopy(ctx context.Context, from *cluster.Stored, to *replication.Pairs, upper []byte,
	report *bulk.Report) error {
	differsAt := func(key []byte) error {
		return fmt.Errorf("verification failed: the copy differs from the original at the key %s; "+
			"move the copy away and run the command again", display.Abbreviate(key))
	}

	it := to.Iter(nil, upper)
	hasCopy := it.Next()
	err := from.Each(nil, upper, func(key []byte, values []versions.Sibling) error {
		v := values[0]
		if hasCopy && bytes.Equal(it.Key(), key) {
			copied := it.Values()
			isEqual := bytes.Equal(it.Value(), v.Value) && copied[0].Expires == v.Expires
			if !isEqual || len(copied) > 1 {
				return differsAt(key)
			}
			report.Wrote(key, v.Value)
			report.Verify(1)
			hasCopy = it.Next()
		} else if v.Expires == 0 || bulk.TimeOf(v.Expires).After(time.Now()) {
			return differsAt(key)
		}
		return ctx.Err()
	})

	if err == nil && hasCopy {
		err = differsAt(it.Key())
	}
	return cmp.Or(it.Close(), err) // a failed read is the cause of a missing key
}

const adoptBatchBytes = 1 << 20

// copyKeys copies the node's TLS keys, by which clients identify it. A directory that was never
// served has none.
func copyKeys(from, to string) error {
	entries, err := os.ReadDir(from)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	if err == nil {
		err = os.MkdirAll(to, 0o700)
	}

	for _, e := range entries {
		if err != nil || !e.Type().IsRegular() {
			continue
		}
		var text []byte
		var info fs.FileInfo
		if info, err = e.Info(); err == nil {
			text, err = os.ReadFile(filepath.Join(from, e.Name()))
		}
		if err == nil {
			err = writeDurably(filepath.Join(to, e.Name()), text, info.Mode().Perm())
		}
	}
	bulk.SyncDir(to)
	return err
}

func writeDurably(name string, text []byte, perm fs.FileMode) error {
	f, err := os.OpenFile(name, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, perm)
	if err != nil {
		return err
	}
	_, err = f.Write(text)
	return errors.Join(err, f.Sync(), f.Close())
}
