package commands

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/bulk"
	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm"
	"kvd/replication"
)

func adoptCommand(env *cli.Env) *cobra.Command {
	var data, to string
	cmd := &cobra.Command{
		Use:   "adopt --data DIR --to NEWDIR",
		Short: "Migrate a legacy data directory so that its node can be converted to a cluster",
		Long: `A legacy data directory was created by an early version of kvd, or by a program
that embeds the storage engine of kvd. A standalone node can serve such a
directory, but the node cannot be converted to a cluster. This command copies
all keys to a new directory in the current format and verifies the copy. It also
copies the node's private key.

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

	from := replication.PairsOf(old)
	// CanGrow means that the directory already has the layout that can be converted to a cluster.
	if from.CanGrow() {
		return cli.Usagef("%s needs no migration; to convert its node to a cluster, run kvd node "+
			"invite", data)
	}

	partial := to + ".partial"
	db, err := bulk.OpenOffline(partial, false)
	if err != nil {
		return err
	}

	report := &bulk.Report{}
	err = errors.Join(copyPairs(ctx, env, from, replication.PairsOf(db), report), db.Close())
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
// It records the count and checksum of the original in the report all, and then reads the whole
// copy to compare them.
func copyPairs(ctx context.Context, env *cli.Env, from, to *replication.Pairs,
	all *bulk.Report) error {
	show := env.StartProgress("adopt", -1)
	defer show.Stop()

	last, err := to.Last()
	if err != nil {
		return err
	}

	var b lsm.Batch
	it := from.Iter(nil, nil)
	for err == nil && it.Next() {
		// The count and the checksum must also cover the pairs that an earlier run has copied.
		all.Wrote(it.Key(), it.Value())
		show.Add(len(it.Value()))
		if last != nil && string(it.Key()) <= string(last) {
			continue
		}
		b.Put(it.Key(), it.Value())
		if b.Bytes() >= adoptBatchBytes {
			err = errors.Join(to.Apply(&b, lsm.NoSync), ctx.Err())
			b.Reset()
		}
	}

	if err = errors.Join(err, it.Close()); err == nil {
		err = to.Apply(&b, lsm.Sync)
	}
	if err != nil {
		return err
	}

	copied := &bulk.Report{}
	for it = to.Iter(nil, nil); it.Next() && ctx.Err() == nil; {
		copied.Wrote(it.Key(), it.Value())
	}
	if err := errors.Join(it.Close(), ctx.Err()); err != nil {
		return err
	}

	all.Verify(int(copied.Pairs)) // only counts the pairs for the report
	if copied.Pairs != all.Pairs || copied.Sum != all.Sum {
		return fmt.Errorf("verification failed: the copy has %d pairs with checksum %016x, but "+
			"the original has %d with checksum %016x; delete the copy and run the command again",
			copied.Pairs, copied.Sum, all.Pairs, all.Sum)
	}
	return nil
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
