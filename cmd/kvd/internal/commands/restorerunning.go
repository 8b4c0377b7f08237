package commands

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/bulk"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/formats"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/cmd/kvd/internal/nodebackup"
	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
	"kvd/replication/cluster"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// restoreRunning implements "kvd restore --running". A backup has one part for each node. The
// function opens the parts as read-only databases, merges the replicas of each key, and writes the
// result into a running node or cluster, the target. The bucket rules are restored first
// (restorerules.go). Of the settings of caches and change feeds, some are restored before the keys
// and the others after them (restoresettings.go).
func restoreRunning(ctx context.Context, env *cli.Env, s tier.Store, b *backup.Backup,
	o restoreOptions) error {
	dbs, err := openParts(ctx, s, b, o.node)
	if err != nil {
		return err
	}
	defer closeParts(dbs)

	saved, err := cluster.OpenStored(dbs...)
	if err != nil {
		return err
	}
	defer saved.Close()

	env.UseBulkTimeout()
	to, err := env.Dial(ctx)
	if err != nil {
		return err
	}
	if err := restoreRules(ctx, env, to, dbs, o); err != nil {
		return errors.Join(err, to.Close())
	}

	settings := settingsRestorer{env: env, to: to, options: o}
	settings.begin(ctx, savedSettings(dbs))
	inCluster := to.Standalone == nil
	durability := lsm.Async // it is flushed at the end
	if inCluster {
		durability = lsm.Sync
	}

	report := new(bulk.Report)
	r := restorer{prefix: o.prefix}
	// If the settings cannot be read, all keys keep their expiry times.
	if m, err := to.Members(ctx, nil, false); err == nil {
		r.caches = m.Settings.Caches()
	}

	show := env.StartProgress("restore", -1) // the total is unknown
	im := bulk.Importer{Store: bulk.Remote{Client: to}, Report: report, Progress: show,
		Options: bulk.ImportOptions{Prefix: o.prefix, Resume: o.resume,
			// The pairs are not read back from a cluster, because a quorum has synced each write. A
			// later run with --resume still compares the values.
			Verify:     !inCluster,
			Durability: cli.DurabilityFlag(durability)},
		Load: func(it formats.Pair) ([]byte, error) { return it.Value, nil }}

	err = im.Run(ctx, func(ctx context.Context, emit func(formats.Pair) error,
		_ *bulk.Report) error {
		hashes := bulk.StoredHashes{Stored: saved}
		return saved.Each(nil, nil, func(key []byte, values []version.Sibling) error {
			it := r.pairToWrite(key, values)
			isRaw, err := hashes.IsRaw(key, values)
			if err = cmp.Or(err, ctx.Err()); err != nil {
				return err
			}
			it.IsRaw = isRaw
			return emit(it)
		})
	})

	show.Stop()
	if err == nil {
		settings.finish(ctx)
	}

	did := "restored"
	if err = errors.Join(err, to.Close()); err != nil {
		did = "stopped early (continue with --resume): wrote"
	}
	if err := report.Conclude(env, "kvd restore", did, err); err != nil {
		return err
	}
	return report.Outcome("pairs")
}

// openParts opens the parts of a backup that partsToRead selects, as read-only databases.
func openParts(ctx context.Context, s tier.Store, b *backup.Backup, list string) ([]*lsm.DB,
	error) {
	names, err := partsToRead(b, list)
	if err != nil {
		return nil, err
	}

	var dbs []*lsm.DB
	for _, name := range names {
		part, err := b.Load(ctx, s, name)
		if err != nil {
			closeParts(dbs)
			return nil, err
		}
		db, err := backup.Open(ctx, s, &part)
		if err != nil {
			closeParts(dbs)
			return nil, fmt.Errorf("open the backup of %s: %w", name, err)
		}
		dbs = append(dbs, db)
	}
	return dbs, nil
}

func closeParts(dbs []*lsm.DB) {
	for _, db := range dbs {
		_ = db.Close() // opened read-only
	}
}

// partsToRead returns the nodes that --node names, or all nodes of the backup if it names none.
// A backup is identified by its timestamp, so a standalone node that was backed up at the same time
// as a cluster appears in that cluster's backup. Its part is skipped.
func partsToRead(b *backup.Backup, list string) (names []string, err error) {
	if list != "" {
		return strings.Split(list, ","), nil
	}

	isMember := func(p backup.Part) bool { return len(p.Members) > 0 }
	isOfCluster := slices.ContainsFunc(b.Parts, isMember)
	for _, part := range b.Parts {
		if !isOfCluster || isMember(part) || part.Node != nodebackup.StandaloneName {
			names = append(names, part.Node)
		}
	}

	if missing := b.Missing(); len(missing) > 0 {
		return nil, cli.Usagef("the backup is missing %s, so writes that were stored only there "+
			"cannot be restored; to use the rest, add --node %s", strings.Join(missing, ", "),
			strings.Join(slices.DeleteFunc(names, func(n string) bool {
				return slices.Contains(missing, n)
			}), ","))
	}
	return names, nil
}

// restorer adapts expiry times to the target.
type restorer struct {
	caches ring.CacheBuckets // of the target
	prefix string
}

// pairToWrite returns a copy of a key with its values and their expiry times. A cache bucket gives
// a key without a TTL its default TTL, and hides the resulting expiry time from clients. Writing
// that time explicitly would reveal it, so it is omitted if the bucket in the target has a default
// TTL of its own.
func (r *restorer) pairToWrite(key []byte, values []version.Sibling) formats.Pair {
	it := formats.Pair{Key: bytes.Clone(key), Size: int64(len(values[0].Value))}
	for i, value := range values {
		if value.HidesExpiry {
			if cache, _ := r.caches.Of(append([]byte(r.prefix), key...)); cache.TTL > 0 {
				value.Expires = 0
			}
		}
		s := jsonform.Sibling{Value: bytes.Clone(value.Value), Expires: bulk.TimeOf(value.Expires)}
		if i == 0 {
			it.Value, it.Expires = s.Value, s.Expires
		} else {
			it.Siblings = append(it.Siblings, s)
		}
	}
	return it
}
